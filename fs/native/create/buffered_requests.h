/* Answers requests about a file that was created locally and that Python has not taken over yet (creates.h). Each
 * handler returns false for any other file, and for all that is unusual.
 */
#pragma once

#include "core/request.h"
#include "create/buffered_files.h"

#define WAITING_FLAGS (O_DIRECT | O_SYNC | O_DSYNC) /* an open with one of these is left to Python */

handler describe_buffered; /* GETATTR */
handler set_buffered; /* SETATTR */
handler open_buffered; /* OPEN, once its last handle is released */
handler deny_attribute_of_buffered; /* GETXATTR */
handler close_buffered; /* FLUSH and RELEASE */

/* Opens the file with the flags of open(2). */
void give_handle(struct session *session, struct buffered_file *file, uint32_t flags);
struct fuse_open_out describe_handle(const struct buffered_file *file);
