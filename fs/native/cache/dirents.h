/*
 * Replies to READDIR from the payload of a Listing. Python makes the first reply from a page (fs/vfs/name_page.py).
 * The rest of the page is kept for that handle, and answers the requests that read on. Any other request for it drops
 * the page. No lease is needed: a listing may be as old as its beginning, and the kernel caches nothing of these
 * replies.
 */
#pragma once

#include <Python.h>

#include "core/request.h"
#include "transport/native/msgpack.h"
#include "transport/native/threads.h"

#define NAME_PAGES 16 /* a handle's number chooses one, so a directory that stays open cannot keep it from others */

/* The ``count`` entries that follow the cookie ``after``. */
struct entries {
    struct unpacker names;
    const unsigned char *kinds;
    size_t count;
    uint64_t after;
};

/* ``entries`` begin where the last reply did, because the kernel may have used only a part of that; ``rest`` where it
 * ended. A page without a handle is dropped. Its buffers are released with the next listing, which has the
 * interpreter's lock. */
struct name_page {
    uint64_t handle;
    struct entries entries, rest;
    bool eof;
    Py_buffer names, kinds;
};

struct dirents {
    struct mutex lock; /* only listings take it */
    struct name_page pages[NAME_PAGES];
    char packed[128 * 1024];
};

handler answer_readdir; /* also sees READDIRPLUS and RELEASEDIR */

/* Call when the receivers have ended. */
void dirents_end(struct dirents *dirents);

extern PyMethodDef dirents_methods[];
