/*
 * Replies to READDIR from the payload of a Listing. Python makes the first reply from a page (fs/vfs/name_page.py).
 * The rest of the page is kept for that handle, and answers the requests that read on. Any other request for it drops
 * the page. No lease is needed: a listing may be as old as its beginning, and the kernel caches nothing of these
 * replies.
 */
#pragma once

#include <Python.h>

#include <linux/fuse.h>
#include <stdbool.h>

/* For READDIR, READDIRPLUS and RELEASEDIR. Returns false if Python has to answer. */
bool list_here(const struct fuse_in_header *header, const void *body, size_t size);

/* Call when the session ends. */
void dirents_end(void);

extern PyMethodDef dirents_methods[]; /* the functions that Python calls */
