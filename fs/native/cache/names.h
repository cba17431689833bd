/*
 * Answers requests for names and attributes from the records.
 *
 * A kernel whose names expire (expiring.h) asks for each of them again and again, so Python offers what it has
 * answered once. For any other kernel it offers only names that the kernel has not asked for yet.
 */
#pragma once

#include <Python.h>

#include "core/request.h"

handler answer_lookup, answer_getattr;
handler answer_xattr; /* GETXATTR and LISTXATTR, of inodes that have none. `ls -l` asks twice for every file */

extern PyMethodDef names_methods[];
