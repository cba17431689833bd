/*
 * Answers OPEN, READ, FLUSH and RELEASE from the records.
 *
 * Python offers PART_OPENS when it has everything that an open needs, and has no handle on the inode itself. While a
 * record has that part, only the record knows how often the file is open. Its invalidation gives the count to Python.
 */
#pragma once

#include "cache/state.h"
#include "core/request.h"

handler answer_open, answer_read;
handler answer_close; /* FLUSH and RELEASE */

/* Call when the receivers have ended. */
void opens_end(struct opens *opens);

extern PyMethodDef opens_methods[];
