#include <Python.h>

#include "core/receivers.h"

#include <sys/epoll.h>
#include <sys/eventfd.h>

#include "core/caps.h"
#include "core/reply.h"
#include "core/requests.h"
#include "core/session.h"

/* A request that C answers adds one to the score, and any other takes PENALTY. So the threads start when C answers more
 * than two thirds. A large WRITE adds more, and takes nothing: a wake-up is a small part of its cost. */
#define BYTES_PER_POINT (128u << 10)
#define SCORE_MAX 256
#define PENALTY 2
#define QUEUED_BYTES_EACH (12u << 20) /* for each thread: all ranks of a checkpoint may wait for Python at once */

struct queued {
    TAILQ_ENTRY(queued) in_queue;
    uint64_t rank; /* in the kernel's order */
    uint64_t arrival;
    size_t size;
    char message[];
};

void receivers_init(struct receivers *receivers)
{
    mutex_init(&receivers->lock);
    pthread_cond_init(&receivers->activated, NULL);
    TAILQ_INIT(&receivers->queue);
    receivers->wake = -1;
    receivers->end = -1;
}

/* Returns the new score. */
static int add_to_score(struct receivers *receivers, const struct request *request, bool is_concurrent)
{
    int before = receivers->score, points = (int)(request->size / BYTES_PER_POINT), after;

    do
        after = is_concurrent ? Py_MIN(before + 1 + points, SCORE_MAX) : Py_MAX(before - (points ? 0 : PENALTY), 0);
    while (after != before && !atomic_compare_exchange_weak(&receivers->score, &before, after));
    return after;
}

static void wake_python(struct receivers *receivers)
{
    assert_held(&receivers->lock);
    if (!receivers->has_woken)
        receivers->has_woken = !eventfd_write(receivers->wake, 1);
}

static void deactivate(struct receivers *receivers)
{
    mutex_lock(&receivers->lock);
    receivers->is_active = false;
    receivers->score = 0;
    wake_python(receivers);
    mutex_unlock(&receivers->lock);
}

static void enqueue(const struct receiver *me, const struct request *request)
{
    struct receivers *receivers = &me->session->receivers;
    size_t size = sizeof request->header + request->size;
    struct queued *queued = malloc(sizeof *queued + size), *before;
    bool is_full;

    if (!queued) {
        refuse_request(&me->session->device, me->message, size, ENOMEM);
        return;
    }
    /* Resent requests come first. An INTERRUPT has the number of its request, plus one. */
    queued->rank = request->header.unique ^ UNIQUE_RESENT;
    queued->size = size;
    memcpy(queued->message, me->message, size);

    mutex_lock(&receivers->lock);
    queued->arrival = ++receivers->arrivals;
    TAILQ_FOREACH_REVERSE (before, &receivers->queue, queued_list, in_queue)
        if (before->rank <= queued->rank)
            break;
    if (before)
        TAILQ_INSERT_AFTER(&receivers->queue, before, queued, in_queue);
    else
        TAILQ_INSERT_HEAD(&receivers->queue, queued, in_queue);
    receivers->queued_bytes += size;
    is_full = receivers->queued_bytes > (size_t)receivers->count * QUEUED_BYTES_EACH;
    wake_python(receivers);
    mutex_unlock(&receivers->lock);

    if (!add_to_score(receivers, request, false) || is_full)
        deactivate(receivers);
}

/* False: there is no request. */
static bool receive(const struct receiver *me)
{
    struct session *session = me->session;
    struct request request;
    bool is_answered;
    ssize_t size;

    section_enter(me->deciding, 0, 0);
    size = session->receivers.is_active ? device_read(&session->device, me->message) : 0;
    if (size <= 0 || !request_parse(session, &request, me->message, (size_t)size)) {
        section_leave(&session->deciding, me->deciding);
        if (size)
            deactivate(&session->receivers); /* Python's thread meets the same error, and ends the session */
        return false;
    }
    if (!caps_admit(session, &request)) {
        section_leave(&session->deciding, me->deciding);
        return true;
    }
    is_answered = request_decide(session, &request, me->replying);
    if (!is_answered)
        enqueue(me, &request);
    section_leave(&session->deciding, me->deciding);

    if (!request_complete(session, &request))
        enqueue(me, &request); /* a READ, which needs no order */
    else if (is_answered)
        add_to_score(&session->receivers, &request, true);
    section_leave(&session->replying, me->replying);
    return true;
}

/* False: the session ends. */
static bool wait_until_active(struct receivers *receivers)
{
    bool is_ending;

    mutex_lock(&receivers->lock);
    while (!receivers->is_active && !receivers->is_ending)
        mutex_wait(&receivers->lock, &receivers->activated);
    is_ending = receivers->is_ending;
    mutex_unlock(&receivers->lock);
    return !is_ending;
}

static void *work(void *argument)
{
    const struct receiver *me = argument;
    struct receivers *receivers = &me->session->receivers;
    struct epoll_event event;

    pthread_setname_np(pthread_self(), "shoal-fuse");
    while (receivers->is_active || wait_until_active(receivers))
        if (!receive(me) && receivers->is_active)
            epoll_wait(me->events, &event, 1, -1);
    return NULL;
}

static void free_receiver(struct receiver *receiver)
{
    if (receiver->events >= 0)
        close(receiver->events);
    free(receiver->message);
}

static bool watch(const struct receiver *receiver, int fd, uint32_t events)
{
    return !epoll_ctl(receiver->events, EPOLL_CTL_ADD, fd, &(struct epoll_event){.events = events});
}

/* As far as the process's limits allow. */
static void start_threads(struct session *session)
{
    struct receivers *receivers = &session->receivers;

    for (; receivers->wanted; receivers->wanted--) {
        struct receiver *one = &receivers->all[receivers->count];

        one->session = session;
        one->deciding = &session->deciding.of[receivers->count];
        one->replying = &session->replying.of[receivers->count];
        one->events = epoll_create1(EPOLL_CLOEXEC);
        one->message = device_new_buffer(&session->device);
        if (one->message && watch(one, session->device.fd, EPOLLIN | EPOLLEXCLUSIVE) &&
            watch(one, receivers->end, EPOLLIN) && !thread_start(&one->thread, 0, work, one))
            receivers->count++;
        else
            free_receiver(one);
    }
    session->deciding.count = receivers->count;
    session->replying.count = receivers->count;
}

void receivers_count(struct session *session, const struct request *request, bool is_concurrent)
{
    struct receivers *receivers = &session->receivers;

    if (add_to_score(receivers, request, is_concurrent) < receivers->score_to_begin)
        return;
    start_threads(session);
    mutex_lock(&receivers->lock);
    receivers->is_active = receivers->count > 0;
    pthread_cond_broadcast(&receivers->activated);
    mutex_unlock(&receivers->lock);
}

void receivers_pause(struct session *session)
{
    deactivate(&session->receivers);
    sections_wait(&session->deciding);
    sections_wait(&session->replying);
}

int receivers_descriptor(const struct receivers *receivers)
{
    return receivers->count ? receivers->wake : -1;
}

static struct queued *dequeue(struct session *session)
{
    struct receivers *receivers = &session->receivers;
    struct queued *queued;
    eventfd_t count;

    mutex_lock(&receivers->lock);
    queued = TAILQ_FIRST(&receivers->queue);
    if (queued && queued->arrival > receivers->ordered) {
        receivers->ordered = receivers->arrivals;
        mutex_unlock(&receivers->lock);
        sections_wait(&session->deciding);
        mutex_lock(&receivers->lock);
        queued = TAILQ_FIRST(&receivers->queue); /* the same, or the first of its predecessors */
    }
    if (queued) {
        TAILQ_REMOVE(&receivers->queue, queued, in_queue);
        receivers->queued_bytes -= queued->size;
    } else if (receivers->has_woken) {
        receivers->has_woken = eventfd_read(receivers->wake, &count) != 0;
    }
    mutex_unlock(&receivers->lock);
    return queued;
}

size_t receivers_take(struct session *session, void *message, bool *may_read)
{
    struct queued *queued;
    size_t size;

    /* Only this thread activates them. So after the wait, none reads. */
    *may_read = !session->receivers.is_active;
    if (*may_read)
        sections_wait(&session->deciding);
    queued = dequeue(session);
    if (!queued)
        return 0;
    size = queued->size;
    memcpy(message, queued->message, size);
    free(queued);
    return size;
}

void receivers_begin(struct session *session, unsigned count, int score)
{
    struct receivers *receivers = &session->receivers;

    receivers_end(session);
    receivers->score_to_begin = score;
    receivers->wake = eventfd(0, EFD_NONBLOCK | EFD_CLOEXEC);
    receivers->end = eventfd(0, EFD_NONBLOCK | EFD_CLOEXEC);
    if (receivers->wake >= 0 && receivers->end >= 0)
        receivers->wanted = Py_MIN(count, RECEIVERS_MAX);
}

static void close_event(int *fd)
{
    if (*fd >= 0)
        close(*fd);
    *fd = -1;
}

void receivers_end(struct session *session)
{
    struct receivers *receivers = &session->receivers;
    struct queued *queued;

    mutex_lock(&receivers->lock);
    receivers->is_ending = true;
    receivers->is_active = false;
    pthread_cond_broadcast(&receivers->activated);
    mutex_unlock(&receivers->lock);
    if (receivers->count)
        eventfd_write(receivers->end, 1);
    for (unsigned i = 0; i < receivers->count; i++) {
        pthread_join(receivers->all[i].thread, NULL);
        free_receiver(&receivers->all[i]);
    }
    while ((queued = dequeue(session))) {
        refuse_request(&session->device, queued->message, queued->size, EIO);
        free(queued);
    }
    close_event(&receivers->wake);
    close_event(&receivers->end);
    receivers->count = 0;
    receivers->wanted = 0;
    receivers->score = 0;
    receivers->is_ending = false;
}
