/*
 * The names that the kernel may cache although it will get no invalidation for them: fs/meta/expiring_names.py.
 *
 * The tables are indexed by hashes, and keep no keys. So a name may seem more recent than it is, and a directory may
 * seem paused; never the reverse. All is under the records' lock.
 */
#pragma once

#include <Python.h>

#include "core/request.h"

#define EXPIRING_NAMES (1u << 18)
#define EXPIRING_DIRECTORIES (1u << 14)

struct expiring {
    double timeout_s;
    uint32_t now; /* Python advances it, so it stands still while the process is stopped */
    uint32_t granted; /* the last name of all */
    unsigned pauses; /* of all directories */
    struct expiring_tables {
        uint32_t names[EXPIRING_NAMES];
        struct expiring_directory {
            uint32_t granted, pauses;
        } directories[EXPIRING_DIRECTORIES];
    } *tables; /* NULL: nothing is granted */
};

/* Lets the kernel cache the name of this LOOKUP, whose reply is decided, if that is allowed now. */
void expiring_grant(struct session *session, struct request *request, size_t length);

/* Call when the receivers have ended. */
void expiring_end(struct expiring *expiring);

extern PyMethodDef expiring_methods[];
