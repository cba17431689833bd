/*
 * All state of the extension. Each member's header says which threads use it, and under which lock. No thread holds two
 * locks at once, except for the trace's, which comes last. A thread that holds one never waits for the interpreter's.
 */
#pragma once

#include <Python.h>

#include "cache/dirents.h"
#include "cache/expiring.h"
#include "cache/opens.h"
#include "cache/records.h"
#include "cache/unloaded.h"
#include "core/askers.h"
#include "core/lease_clock.h"
#include "core/receivers.h"
#include "core/reply.h"
#include "core/sections.h"
#include "core/serve.h"
#include "create/makes.h"
#include "read/reads.h"
#include "write/gathering.h"

struct session {
    struct device device;
    struct lease_clock leases;
    struct askers askers;
    struct dirents dirents;
    struct gathering gathering;
    struct receivers receivers;
    struct sections deciding; /* a receiver is between its read(2) and the decision who answers */
    struct sections replying; /* a receiver has decided a reply from the records, and has yet to write it */

    /* Under records.lock. */
    struct records records;
    struct opens opens;
    struct reads reads;
    struct expiring expiring;

    /* Only for Python's thread. */
    struct serving serving;
    struct makes makes;
    struct unloaded unloaded;

    struct {
        atomic_ullong lookups, loaded_lookups, first_opens, xattrs;
    } counts;
};

/* Of one that is all zeros. */
void session_init(struct session *session);

/* Answers what waits with EIO, ends the threads, and frees everything. Another session may follow. */
void session_end(struct session *session);

static inline struct session *session_of(PyObject *module)
{
    return *(struct session **)PyModule_GetState(module);
}
