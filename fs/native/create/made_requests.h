/* Answers requests about a file that was created locally and that Python has not taken over yet (makes.h). Each
 * handler returns false for any other file, and for all that is unusual.
 */
#pragma once

#include "core/request.h"
#include "create/made_files.h"

#define WAITING_FLAGS (O_DIRECT | O_SYNC | O_DSYNC) /* of opens that are Python's */

handler describe_made; /* GETATTR */
handler set_made; /* SETATTR */
handler open_made; /* OPEN, once its last handle is released */
handler deny_attribute_of_made; /* GETXATTR */
handler close_made; /* FLUSH and RELEASE */

/* Opens the file with the flags of open(2). */
void give_handle(struct session *session, struct made_file *file, uint32_t flags);
struct fuse_open_out describe_handle(const struct made_file *file);
