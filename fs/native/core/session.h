/*
 * All state of the extension. Each member's header says which threads use it, and under which lock. No thread holds two
 * locks at once, except for the trace's, which comes last. A thread that holds one never waits for the interpreter's.
 */
#pragma once

#include <Python.h>

#include "cache/records.h"
#include "cache/state.h"
#include "core/lease_clock.h"
#include "core/sections.h"
#include "core/state.h"
#include "create/state.h"
#include "read/state.h"
#include "write/state.h"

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
    struct given_names given;
    struct hash_table shared;

    /* Only for Python's thread. */
    struct serving serving;
    struct creates creates;
    struct unloaded unloaded;
    struct known known;
    struct misses misses;

    struct {
        atomic_ullong lookups, loaded_lookups, first_opens, xattrs;
    } counts;
};

static inline struct session *session_of(PyObject *module)
{
    return *(struct session **)PyModule_GetState(module);
}
