/* Loads files straight from the replies of the leader or a reader (mds/messages). Python decodes what is unusual. */
#pragma once

#include "cache/loaded.h"
#include "transport/native/msgpack.h"

/* A Fetched, whose bytes ``file`` has already. False: it is not an ordinary file with its whole content. */
bool parse_fetched(struct unpacker from, struct fetched *file, struct extent extents[CONTENT_EXTENTS_MAX]);

extern PyMethodDef loaded_replies_methods[];
