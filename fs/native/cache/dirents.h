/*
 * Replies to READDIR from the payload of a Listing. Python makes the first reply from a page (fs/vfs/name_page.py).
 * The rest of the page is kept for that handle, and answers the requests that read on. Any other request for it drops
 * the page. No lease is needed: a listing may be as old as its beginning, and the kernel caches nothing of these
 * replies.
 */
#pragma once

#include "cache/state.h"
#include "core/request.h"

handler answer_readdir; /* also sees READDIRPLUS and RELEASEDIR */

/* Call when the receivers have ended. */
void dirents_end(struct dirents *dirents);

extern PyMethodDef dirents_methods[];
