/* Threads, and a mutex that knows its owner. The extensions are always compiled with assertions. */
#pragma once

#include <assert.h>
#include <pthread.h>
#include <signal.h>
#include <stdatomic.h>
#include <stdbool.h>
#include <time.h>

/* Not recursive. */
struct mutex {
    pthread_mutex_t raw;
    _Atomic pthread_t owner; /* 0 while it is free; a thread can find itself here only if it stored that */
};

#define MUTEX_INITIALIZER {PTHREAD_MUTEX_INITIALIZER, 0}

/* Both concern the calling thread. */
#define assert_held(mutex) assert(mutex_is_held(mutex))
#define assert_not_held(mutex) assert(!mutex_is_held(mutex))

static inline bool mutex_is_held(const struct mutex *mutex)
{
    return pthread_equal(atomic_load_explicit(&mutex->owner, memory_order_relaxed), pthread_self());
}

static inline void mutex_init(struct mutex *mutex)
{
    pthread_mutex_init(&mutex->raw, NULL);
    atomic_init(&mutex->owner, 0);
}

static inline void mutex_destroy(struct mutex *mutex)
{
    assert(!mutex->owner);
    pthread_mutex_destroy(&mutex->raw);
}

static inline void mutex_lock(struct mutex *mutex)
{
    assert_not_held(mutex);
    pthread_mutex_lock(&mutex->raw);
    atomic_store_explicit(&mutex->owner, pthread_self(), memory_order_relaxed);
}

static inline bool mutex_try_lock(struct mutex *mutex)
{
    assert_not_held(mutex);
    if (pthread_mutex_trylock(&mutex->raw))
        return false;
    atomic_store_explicit(&mutex->owner, pthread_self(), memory_order_relaxed);
    return true;
}

static inline void mutex_unlock(struct mutex *mutex)
{
    assert_held(mutex);
    atomic_store_explicit(&mutex->owner, 0, memory_order_relaxed);
    pthread_mutex_unlock(&mutex->raw);
}

/* Returns 0 or ETIMEDOUT. ``deadline`` is on the clock of the condition; NULL: none. */
static inline int mutex_wait_until(struct mutex *mutex, pthread_cond_t *condition, const struct timespec *deadline)
{
    int error;

    assert_held(mutex);
    atomic_store_explicit(&mutex->owner, 0, memory_order_relaxed);
    if (deadline)
        error = pthread_cond_timedwait(condition, &mutex->raw, deadline);
    else
        error = pthread_cond_wait(condition, &mutex->raw);
    atomic_store_explicit(&mutex->owner, pthread_self(), memory_order_relaxed);
    return error;
}

static inline void mutex_wait(struct mutex *mutex, pthread_cond_t *condition)
{
    mutex_wait_until(mutex, condition, NULL);
}

/* Returns an errno, or 0. The thread blocks all signals, which are for the interpreter. ``stack_bytes`` 0: the default.
 */
static inline int thread_start(pthread_t *thread, size_t stack_bytes, void *(*work)(void *), void *argument)
{
    pthread_attr_t attributes;
    sigset_t all, before;
    int error = pthread_attr_init(&attributes);

    if (error)
        return error;
    if (stack_bytes)
        pthread_attr_setstacksize(&attributes, stack_bytes);
    sigfillset(&all);
    pthread_sigmask(SIG_SETMASK, &all, &before);
    error = pthread_create(thread, &attributes, work, argument);
    pthread_sigmask(SIG_SETMASK, &before, NULL);
    pthread_attr_destroy(&attributes);
    return error;
}
