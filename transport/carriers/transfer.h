/*
 * One direction of a connected socket, with or without TLS. Nothing here needs the interpreter's lock.
 *
 * A transfer belongs to one thread at a time: Python's, one of the crew for a step, or its own between
 * transfer_start() and transfer_join(). The two directions of a socket may run at once.
 */
#pragma once

#include "tls_records.h"
#include "transport/native/channel.h"
#include "transport/native/threads.h"

#define CIPHER_BYTES (112u << 10) /* at a time; it stays in the processor's cache */
#define STACK_BYTES (256u << 10)
#define QUIET_MS 50 /* a slow peer keeps no thread */
#define TURN_MS 400 /* after which a thread ends, so that Python sees that the peer is alive */

/* A buffer in the queue of a socket. */
struct part {
    struct part *next;
    struct window unsent;
    bool is_answer;
    Py_buffer buffer;
};

struct transfer {
    enum direction direction;
    int fd;
    struct session *session; /* NULL: no TLS */
    char *memory; /* CIPHER_BYTES, with TLS */
    struct window cipher; /* in ``memory``: not sent yet, or not decrypted yet */

    struct window room; /* to fill */
    struct part *first, *last; /* to send. The queue may grow meanwhile, so last->next is not for this thread */

    size_t moved_bytes; /* into ``room``, or into the socket */
    bool is_ready; /* another step can move bytes, whatever epoll says */
    bool has_ended; /* without either of the next two, the peer has closed */
    int error;
    const char *tls_failure;

    int wake; /* an eventfd, to which its thread writes after it has set ``is_done`` */
    pthread_t thread;
    bool has_thread;
    atomic_bool is_done, is_stopped;
};

/* Moves bytes without waiting: what one system call receives, or all that the socket takes. */
void transfer_step(struct transfer *transfer);

/* A thread repeats steps until all is moved, the peer is quiet, or its turn is over. False: there is no thread. */
bool transfer_start(struct transfer *transfer, int wake);
/* Makes that thread end at once, and shuts the socket down. */
void transfer_stop(struct transfer *transfer);
void transfer_join(struct transfer *transfer);
