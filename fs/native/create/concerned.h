/* Finds the files created here that a request concerns (creates.h). */
#pragma once

#include "core/request.h"

#define ALL_FILES 0 /* no node has this number */

/* Returns true if Python has to take over files before it carries out this request. *node is then a file, a directory
 * whose files are all concerned, or ALL_FILES. If the request may create a name in a granted directory, the name is
 * added to it. */
bool concerned(struct session *session, const struct request *request, uint64_t *node);
