/*
 * The names that the kernel may cache although it will get no invalidation for them: fs/meta/expiring_names.py.
 *
 * The tables are indexed by hashes, and keep no keys. So a name may seem more recent than it is, and a directory may
 * seem paused; never the reverse. All is under the records' lock.
 */
#pragma once

#include "cache/state.h"
#include "core/request.h"

/* Lets the kernel cache the name of this LOOKUP, whose reply is decided, if that is allowed now. */
void expiring_grant(struct session *session, struct request *request, size_t length);

/* Call when the receivers have ended. */
void expiring_end(struct expiring *expiring);

extern PyMethodDef expiring_methods[];
