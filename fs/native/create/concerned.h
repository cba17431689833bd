/* Finds the files created here that a request concerns (creates.h). */
#pragma once

#include "core/request.h"

#define ALL_FILES 0 /* no node has this number */

/* Returns how many ``nodes`` Python has to adopt before it carries out this request. Each is a file, a directory whose
 * files are all concerned, or ALL_FILES. If the request may create a name in a granted directory, the name is added to
 * it. */
size_t concerned(struct session *session, const struct request *request, uint64_t nodes[2]);
