/*
 * Connections to metadata readers, with the LOOKUPs that wait for them. Only for Python's thread; nothing waits for a
 * reply. Each miss that a link takes comes to the list ``ended`` once: with a reply, or without one if the reader has
 * declined or the link has ended. Python dials, and decides when a link is too late (fs/fuse/native_misses.py).
 */
#pragma once

#include <poll.h>

#include "cache/state.h"

/* The link that should answer first. NULL: none has room. */
struct reader_link *links_choose(struct misses *misses);
/* Queues the request, until links_flush(). */
void link_ask(struct reader_link *link, struct miss *miss, uint64_t index);
void links_flush(struct misses *misses);

/* Fills in what to wait for, and returns how many these are. links_woken() must follow the wait. */
size_t links_watch(struct misses *misses, struct pollfd watched[READER_LINKS_MAX]);
void links_woken(struct misses *misses, const struct pollfd watched[READER_LINKS_MAX]);
/* Takes the replies that have come. */
void links_receive(struct misses *misses);

/* With the interpreter's lock. */
void link_close(struct misses *misses, struct reader_link *link);

extern PyMethodDef reader_links_methods[];
