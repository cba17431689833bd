/* Answers requests about a file that was created locally and that Python has not taken over yet (makes.h). Each
 * answerer returns false for any other file, and for all that is unusual.
 */
#pragma once

#include <linux/fuse.h>
#include <stdbool.h>
#include <stddef.h>

#include "create/made_files.h"

bool describe_made(const struct fuse_in_header *header, const void *body, size_t size); /* GETATTR */
bool set_made(const struct fuse_in_header *header, const void *body, size_t size); /* SETATTR */
bool write_made(const struct fuse_in_header *header, const void *body, size_t size); /* WRITE, at the end */
bool deny_attribute_of_made(const struct fuse_in_header *header, const void *body, size_t size); /* GETXATTR */
bool close_made(const struct fuse_in_header *header, const void *body, size_t size); /* FLUSH and RELEASE */
