/*
 * The replies that the kernel may not have installed yet, by thread. It installs a reply when the thread that has asked
 * runs next, and so before that thread sends another request (docs/internals/native.md).
 *
 * Any thread may call these functions. A thread id chooses a stripe with a lock of its own, and a few records in that.
 */
#pragma once

#include <Python.h>

#include "core/request.h"
#include "transport/native/threads.h"

#define ASKER_STRIPES 64
#define ASKERS_IN_STRIPE 256

struct asker {
    uint32_t thread; /* the thread id in the kernel's requests; 0: the record is free */
    bool is_setattr;
    uint64_t asked; /* the moment at its last request; 0: none yet */
    uint64_t node; /* of the reply to that request; 0: none is in flight */
    uint64_t named_in; /* the directory of which that reply has expiring names; 0: none */
    double sent_s;
};

struct askers {
    atomic_ullong moment; /* incremented for each recorded request */
    struct asker_stripe {
        struct mutex lock;
        double sent_s; /* of its latest reply */
        struct asker all[ASKERS_IN_STRIPE];
    } stripes[ASKER_STRIPES];
};

void askers_init(struct askers *askers);

/* Call for every request that its thread waits for. */
void asker_heard(struct askers *askers, uint32_t thread);

/* Call before a reply that an invalidation of this inode would not make the kernel discard. False: it cannot be
 * tracked, so the kernel must not cache its attributes. */
bool asker_gets(struct askers *askers, const struct request *request, uint64_t node);

/* The same, before a reply of Python with expiring names (cache/expiring.h). */
bool asker_gets_names(struct askers *askers, uint32_t thread, uint64_t directory);

/* Call when the receivers have ended. */
void askers_end(struct askers *askers);

extern PyMethodDef askers_methods[];
