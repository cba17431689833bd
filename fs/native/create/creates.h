/*
 * Creates files without asking Python, under names that are the mount's own (fs/pending/ownership/leased_view.py).
 *
 * Python grants a leased directory together with every name that exists in it or may exist: any other name is free, and
 * its LOOKUP is answered here. In a shared directory Python answers the LOOKUP, and offers the name if that has brought
 * a claim. The CREATE of a free name takes one of the inode numbers that Python has provided.
 * The file is then a buffer: calls that only read or change its bytes (buffered_bytes.h), its attributes
 * (buffered_requests.h) or its name (buffered_names.h) are answered from it, in any order, and recorded (changes.h).
 * Python commits a closed file from here (buffered_handover.h). It **adopts** a file that stays open for long, and one
 * that any other request concerns. From then on Python handles the file as if it had created it.
 *
 * Invariant: Python never carries out a request that concerns a file in this table. concerned() finds these files, and
 * Python adopts them before it sees the request.
 */
#pragma once

#include <Python.h>

#include "core/request.h"
#include "create/granted.h"
#include "create/state.h"

handler create_here; /* CREATE */
handler answer_attribute_here; /* GETXATTR of such a directory, or of a file in it */

void creates_init(struct creates *creates);

/* Call when the session ends. Python has taken over all files before. */
void creates_end(struct session *session);

extern PyMethodDef creates_methods[];
