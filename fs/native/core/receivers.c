#include "core/receivers.h"

#include <errno.h>
#include <stdatomic.h>
#include <stdlib.h>
#include <string.h>
#include <sys/epoll.h>
#include <sys/eventfd.h>
#include <sys/queue.h>
#include <unistd.h>

#include "core/reply.h"
#include "core/requests.h"
#include "core/serve.h"
#include "transport/native/threads.h"

/* A concurrent request adds one to the score, and any other takes PENALTY. So the threads receive from two in three on.
 */
#define SCORE_TO_BEGIN 64
#define SCORE_MAX 256
#define PENALTY 2
#define QUEUED_BYTES_MAX (4u << 20)

struct queued {
    STAILQ_ENTRY(queued) in_queue;
    size_t size;
    char message[];
};

struct receiver {
    pthread_t thread;
    pthread_mutex_t replying; /* held while it has decided a reply with attributes, and not written it */
    int events; /* its own epoll: a request wakes only the first receiver that sleeps */
    void *message;
};

static pthread_mutex_t lock = PTHREAD_RECURSIVE_MUTEX_INITIALIZER_NP;
static pthread_cond_t activated = PTHREAD_COND_INITIALIZER;

static struct {
    int fd, wake, end; /* the session's descriptor, and two eventfds */
    size_t size;
    unsigned count, wanted;
    struct receiver all[RECEIVERS_MAX];
    atomic_bool is_active;
    bool has_woken, is_ending;
    int score;
    STAILQ_HEAD(, queued) queue;
    size_t queued_bytes;
} receivers = {.wake = -1, .end = -1, .queue = STAILQ_HEAD_INITIALIZER(receivers.queue)};

void tables_lock(void)
{
    pthread_mutex_lock(&lock);
}

void tables_unlock(void)
{
    pthread_mutex_unlock(&lock);
}

static void add_to_score(bool is_concurrent)
{
    int score = receivers.score + (is_concurrent ? 1 : -PENALTY);

    receivers.score = score < 0 ? 0 : score > SCORE_MAX ? SCORE_MAX : score;
}

static void wake_python(void)
{
    if (!receivers.has_woken)
        receivers.has_woken = !eventfd_write(receivers.wake, 1);
}

static void deactivate(void)
{
    receivers.is_active = false;
    receivers.score = 0;
    wake_python();
}

static void enqueue(const void *message, size_t size)
{
    struct queued *queued = malloc(sizeof *queued + size);

    if (!queued) {
        refuse_request(message, size, ENOMEM);
        return;
    }
    queued->size = size;
    memcpy(queued->message, message, size);
    STAILQ_INSERT_TAIL(&receivers.queue, queued, in_queue);
    receivers.queued_bytes += size;
    wake_python();
}

/* False: there is no request. */
static bool receive(void *message)
{
    ssize_t count = read(receivers.fd, message, receivers.size);

    if (count > 0) {
        bool is_answered = answer_concurrently(message, (size_t)count);

        add_to_score(is_answered);
        if (!is_answered)
            enqueue(message, (size_t)count);
        if (!receivers.score || receivers.queued_bytes > QUEUED_BYTES_MAX)
            deactivate();
    } else if (count < 0 && errno == EAGAIN) {
        return false;
    } else if (count == 0 || (errno != EINTR && errno != ENOENT)) {
        deactivate(); /* Python's thread meets the same error, and ends the session */
    }
    return true;
}

static void *work(void *argument)
{
    struct receiver *me = argument;
    struct deferred_reply reply = {0};
    struct epoll_event event;

    pthread_setname_np(pthread_self(), "shoal-fuse");
    reply_defer_to(&reply);
    tables_lock();
    while (!receivers.is_ending) {
        bool has_received, has_attributes;

        if (!receivers.is_active) {
            pthread_cond_wait(&activated, &lock);
            continue;
        }
        has_received = receive(me->message);
        if ((has_attributes = reply.unique && reply.size >= sizeof(struct fuse_attr)))
            pthread_mutex_lock(&me->replying);
        tables_unlock();
        reply_send_deferred();
        if (has_attributes)
            pthread_mutex_unlock(&me->replying);
        if (!has_received)
            epoll_wait(me->events, &event, 1, -1);
        tables_lock();
    }
    tables_unlock();
    return NULL;
}

static void free_receiver(struct receiver *receiver)
{
    if (receiver->events >= 0)
        close(receiver->events);
    free(receiver->message);
}

/* As far as the process's limits allow. */
static void start_threads(void)
{
    for (; receivers.wanted; receivers.wanted--) {
        struct receiver *one = &receivers.all[receivers.count];

        pthread_mutex_init(&one->replying, NULL);
        one->events = epoll_create1(EPOLL_CLOEXEC);
        one->message = serve_new_buffer(receivers.size);
        if (!one->message ||
            epoll_ctl(one->events, EPOLL_CTL_ADD, receivers.fd,
                      &(struct epoll_event){.events = EPOLLIN | EPOLLEXCLUSIVE}) ||
            epoll_ctl(one->events, EPOLL_CTL_ADD, receivers.end, &(struct epoll_event){.events = EPOLLIN}) ||
            thread_start(&one->thread, 0, work, one))
            free_receiver(one);
        else
            receivers.count++;
    }
}

void receivers_count(bool is_concurrent)
{
    add_to_score(is_concurrent);
    if (receivers.score < SCORE_TO_BEGIN)
        return;
    if (receivers.wanted)
        start_threads();
    receivers.is_active = receivers.count > 0;
    pthread_cond_broadcast(&activated);
}

void receivers_flush(void)
{
    for (struct receiver *one = receivers.all; one < receivers.all + receivers.count; one++) {
        pthread_mutex_lock(&one->replying);
        pthread_mutex_unlock(&one->replying);
    }
}

bool receivers_are_active(void)
{
    return receivers.is_active;
}

int receivers_descriptor(void)
{
    return receivers.count ? receivers.wake : -1;
}

static struct queued *dequeue(void)
{
    struct queued *queued = STAILQ_FIRST(&receivers.queue);
    eventfd_t count;

    if (queued) {
        STAILQ_REMOVE_HEAD(&receivers.queue, in_queue);
        receivers.queued_bytes -= queued->size;
    } else if (receivers.has_woken) {
        receivers.has_woken = eventfd_read(receivers.wake, &count) != 0;
    }
    return queued;
}

size_t receivers_take(void *message)
{
    struct queued *queued = dequeue();
    size_t size = queued ? queued->size : 0;

    if (queued)
        memcpy(message, queued->message, size);
    free(queued);
    return size;
}

void receivers_begin(int fd, size_t size, unsigned count)
{
    receivers_end();
    receivers.fd = fd;
    receivers.size = size;
    receivers.wake = eventfd(0, EFD_NONBLOCK | EFD_CLOEXEC);
    receivers.end = eventfd(0, EFD_NONBLOCK | EFD_CLOEXEC);
    if (receivers.wake >= 0 && receivers.end >= 0)
        receivers.wanted = count < RECEIVERS_MAX ? count : RECEIVERS_MAX;
}

void receivers_end(void)
{
    tables_lock();
    receivers.is_ending = true;
    pthread_cond_broadcast(&activated);
    tables_unlock();
    if (receivers.count)
        eventfd_write(receivers.end, 1);
    while (receivers.count) {
        pthread_join(receivers.all[--receivers.count].thread, NULL);
        free_receiver(&receivers.all[receivers.count]);
    }
    for (struct queued *queued; (queued = dequeue()); free(queued))
        refuse_request(queued->message, queued->size, EIO);
    if (receivers.wake >= 0)
        close(receivers.wake);
    if (receivers.end >= 0)
        close(receivers.end);
    receivers.wake = receivers.end = -1;
    receivers.wanted = 0;
    receivers.score = 0;
    receivers.is_active = receivers.is_ending = false;
}
