#include "transfer.h"

#include <poll.h>
#include <sys/eventfd.h>
#include <sys/socket.h>

#include "transport/native/stream.h"

#define RECORD_BYTES (16u << 10) /* of plain text in a TLS record */
#define PORTION_BYTES (6 * RECORD_BYTES)
#define PARTS_MAX 256 /* for one system call */

_Static_assert(CIPHER_BYTES_MAX(PORTION_BYTES) <= CIPHER_BYTES, "a portion fits when it is encrypted");

static size_t checked(struct transfer *transfer, ssize_t count)
{
    if (count > 0)
        return count;
    if (!count || (errno != EAGAIN && errno != EINTR)) {
        transfer->has_ended = true;
        transfer->error = count ? errno : 0;
    }
    return 0;
}

/* --- receiving --- */

static void decrypt(struct transfer *in)
{
    in->tls_failure = session_decrypt(in->session, &in->cipher, &in->room, &in->has_ended);
    in->has_ended |= in->tls_failure != NULL;
}

static void receive_encrypted(struct transfer *in)
{
    decrypt(in);
    if (in->has_ended || !in->room.left)
        return;
    assert(!in->cipher.left);
    in->cipher = (struct window){in->memory, checked(in, recv(in->fd, in->memory, CIPHER_BYTES, MSG_DONTWAIT))};
    if (in->cipher.left)
        decrypt(in);
}

static void receive(struct transfer *in)
{
    size_t before = in->room.left;

    if (in->session)
        receive_encrypted(in);
    else if (before)
        advance(&in->room, checked(in, recv(in->fd, in->room.at, before, MSG_DONTWAIT)));
    in->moved_bytes += before - in->room.left;
    in->is_ready = in->session && !in->room.left;
}

/* --- sending --- */

static struct part *after(const struct transfer *out, const struct part *part)
{
    return part == out->last ? NULL : part->next;
}

/* Takes up to ``size`` bytes off the front of the parts, and copies them unless ``copy`` is NULL. */
static size_t consume(struct transfer *out, size_t size, char *copy)
{
    size_t done = 0;

    while (out->first && (done < size || !out->first->unsent.left)) {
        struct window *unsent = &out->first->unsent;
        size_t count = Py_MIN(size - done, unsent->left);

        if (copy)
            memcpy(copy + done, unsent->at, count);
        advance(unsent, count);
        done += count;
        if (!unsent->left)
            out->first = after(out, out->first);
    }
    return done;
}

static size_t send_some(struct transfer *out, struct iovec *parts, size_t count)
{
    struct msghdr message = {.msg_iov = parts, .msg_iovlen = count};
    size_t sent = checked(out, sendmsg(out->fd, &message, MSG_DONTWAIT | MSG_NOSIGNAL));

    out->moved_bytes += sent;
    out->is_ready = sent > 0;
    return sent;
}

static void send_plain(struct transfer *out)
{
    struct iovec parts[PARTS_MAX];
    size_t count = 0;

    for (struct part *part = out->first; part && count < PARTS_MAX; part = after(out, part))
        parts[count++] = (struct iovec){part->unsent.at, part->unsent.left};
    consume(out, send_some(out, parts, count), NULL);
}

/* Small parts share a record. */
static void encrypt_portion(struct transfer *out)
{
    struct window room = {out->memory, CIPHER_BYTES};
    char record[RECORD_BYTES];

    for (size_t left = PORTION_BYTES; left && out->first && !out->tls_failure;) {
        struct window plain = out->first->unsent;

        if (plain.left < RECORD_BYTES)
            plain = (struct window){record, consume(out, RECORD_BYTES, record)};
        else
            plain.left = consume(out, Py_MIN(left, plain.left - plain.left % RECORD_BYTES), NULL);
        left -= plain.left;
        out->tls_failure = session_encrypt(out->session, &plain, plain.left, &room);
    }
    out->has_ended = out->tls_failure != NULL;
    out->cipher = (struct window){out->memory, room.at - out->memory};
}

static bool has_work(const struct transfer *transfer)
{
    if (transfer->has_ended || transfer->is_stopped)
        return false;
    return transfer->direction == RECEIVING ? transfer->room.left > 0 : transfer->first || transfer->cipher.left;
}

static void send_all(struct transfer *out)
{
    consume(out, 0, NULL); /* parts that are encrypted stay in the queue until their records are sent */
    for (out->is_ready = true; out->is_ready && has_work(out);) {
        if (out->cipher.left)
            advance(&out->cipher, send_some(out, &(struct iovec){out->cipher.at, out->cipher.left}, 1));
        else if (out->session)
            encrypt_portion(out);
        else
            send_plain(out);
    }
}

void transfer_step(struct transfer *transfer)
{
    if (transfer->direction == RECEIVING)
        receive(transfer);
    else
        send_all(transfer);
}

/* --- a thread for a large payload --- */

static void *work(void *argument)
{
    struct transfer *transfer = argument;
    struct pollfd watched = {transfer->fd, transfer->direction == RECEIVING ? POLLIN : POLLOUT, 0};
    int64_t until_ms = stream_now_ms() + TURN_MS;

    pthread_setname_np(pthread_self(), "shoal-payload");
    do
        transfer_step(transfer);
    while (has_work(transfer) && stream_now_ms() < until_ms && poll(&watched, 1, QUIET_MS) > 0);
    transfer->is_done = true;
    eventfd_write(transfer->wake, 1);
    return NULL;
}

bool transfer_start(struct transfer *transfer, int wake)
{
    assert(!transfer->has_thread);
    transfer->wake = wake;
    transfer->is_done = false;
    transfer->has_thread = !thread_start(&transfer->thread, STACK_BYTES, work, transfer);
    return transfer->has_thread;
}

void transfer_stop(struct transfer *transfer)
{
    transfer->is_stopped = true;
    shutdown(transfer->fd, SHUT_RDWR);
}

void transfer_join(struct transfer *transfer)
{
    pthread_join(transfer->thread, NULL);
    transfer->has_thread = false;
}
