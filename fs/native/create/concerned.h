/* Finds the files created here that a request concerns (makes.h). */
#pragma once

#include <linux/fuse.h>
#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#include "create/made_files.h"

#define ALL_FILES 0 /* no node has this number */

/* Returns true if Python has to take over files before it carries out this request. *node is then a file, a directory
 * whose files are all concerned, or ALL_FILES. If the request may create a name in a granted directory, the name is
 * added to it. */
bool concerned(const struct made_files *files, const struct fuse_in_header *header, const void *body, size_t size,
               uint64_t *node);
