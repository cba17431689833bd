/*
 * OpenSSL reads and writes one record of 16 KiB at a time. A BIO of our own puts a buffer in between, so that one
 * system call moves many records. That for output belongs to the thread, so that idle connections stay small.
 */
#include "transport/native/stream.h"

#include <assert.h>
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <netinet/in.h>
#include <netinet/tcp.h>
#include <openssl/err.h>
#include <openssl/ssl.h>
#include <pthread.h>
#include <stdlib.h>
#include <string.h>
#include <sys/param.h>
#include <sys/socket.h>
#include <time.h>
#include <unistd.h>

#define BULK_BYTES (144u << 10) /* eight records and a frame's head; it stays in the processor's cache */
#define GATHERED_BYTES (64 << 10)
#define SMALL_BYTES 4096 /* for requests, and for the heads of replies without TLS */
#define LOOK_MS 1000 /* a socket takes bytes long before it counts as writable */
#define ROUND_TRIPS 4 /* in which TCP repairs a loss */

struct stream {
    int fd;
    struct tls_session tls; /* all zero without TLS */
    struct channel *channel;
    bool is_server;
    bool gathers; /* the socket counts as readable only with GATHERED_BYTES */
    _Atomic int64_t taken_ms;
    /* Of the call under way: */
    int timeout_ms; /* of sending */
    int64_t deadline_ms;
    bool may_wait; /* for input */
    int error;
    unsigned char *output; /* NULL while it receives */
    size_t output_bytes;
    /* input[start..end) came from the socket and is not consumed. */
    size_t start, end, capacity;
    unsigned char input[];
};

/* Constant after prepare_tls(). */
static struct {
    pthread_once_t once;
    BIO_METHOD *bio_method;
    pthread_key_t output_key;
} shared = {.once = PTHREAD_ONCE_INIT};

int64_t stream_now_ms(void)
{
    struct timespec now;

    clock_gettime(CLOCK_MONOTONIC, &now);
    return (int64_t)now.tv_sec * 1000 + now.tv_nsec / 1000000;
}

static bool fail(struct stream *stream, int error)
{
    if (!stream->error)
        stream->error = error;
    return false;
}

/* True may be early. */
static bool wait_for(struct stream *stream, short event)
{
    int64_t left_ms = stream->deadline_ms - stream_now_ms();
    int ready = poll(&(struct pollfd){.fd = stream->fd, .events = event}, 1, (int)MAX(0, MIN(left_ms, LOOK_MS)));

    if (ready < 0)
        return errno == EINTR || fail(stream, errno);
    return ready || left_ms > LOOK_MS || fail(stream, ETIMEDOUT);
}

static bool may_retry(struct stream *stream, short event)
{
    return errno == EAGAIN || errno == EINTR ? wait_for(stream, event)
                                             : fail(stream, errno == EPIPE ? ECONNRESET : errno);
}

static bool send_raw(struct stream *stream, struct iovec *parts, size_t count)
{
    for (bool has_waited = false; count;) {
        ssize_t sent =
            sendmsg(stream->fd, &(struct msghdr){.msg_iov = parts, .msg_iovlen = count}, MSG_DONTWAIT | MSG_NOSIGNAL);

        if (sent < 0) {
            if (!may_retry(stream, POLLOUT))
                return false;
            has_waited = true;
            continue;
        }
        if (has_waited && stream->timeout_ms)
            stream->deadline_ms = (stream->taken_ms = stream_now_ms()) + stream->timeout_ms;
        for (; count && (size_t)sent >= parts->iov_len; parts++, count--)
            sent -= (ssize_t)parts->iov_len;
        if (count)
            *parts = (struct iovec){(char *)parts->iov_base + sent, parts->iov_len - sent};
    }
    return true;
}

/* Up to ``size`` bytes; 0 on failure, or if it would have to wait and may not. What the socket has beyond them goes
 * into the input buffer, in the same system call. */
static size_t receive_raw(struct stream *stream, void *buffer, size_t size)
{
    struct iovec parts[] = {{buffer, size}, {stream->input, stream->capacity}};
    ssize_t count;

    if (stream->start < stream->end) {
        size = MIN(size, stream->end - stream->start);
        memcpy(buffer, stream->input + stream->start, size);
        stream->start += size;
        return size;
    }
    while ((count = recvmsg(stream->fd, &(struct msghdr){.msg_iov = parts, .msg_iovlen = 2}, MSG_DONTWAIT)) < 0)
        if ((errno == EAGAIN && !stream->may_wait) || !may_retry(stream, POLLIN))
            return 0;
    if (!count)
        return fail(stream, ECONNRESET);
    size = MIN(size, (size_t)count);
    stream->start = 0;
    stream->end = count - size;
    return size;
}

static bool flush(struct stream *stream)
{
    struct iovec part = {stream->output, stream->output_bytes};

    stream->output_bytes = 0;
    return !part.iov_len || send_raw(stream, &part, 1);
}

static int bio_read(BIO *bio, char *buffer, size_t size, size_t *count)
{
    struct stream *stream = BIO_get_data(bio);

    BIO_clear_retry_flags(bio);
    *count = receive_raw(stream, buffer, size);
    if (!*count && !stream->error)
        BIO_set_retry_read(bio);
    return *count > 0;
}

static int bio_write(BIO *bio, const char *bytes, size_t size, size_t *count)
{
    struct stream *stream = BIO_get_data(bio);

    *count = size;
    if (stream->error || (size > BULK_BYTES - stream->output_bytes && !flush(stream)))
        return false;
    if (!stream->output || size > BULK_BYTES)
        return send_raw(stream, &(struct iovec){(void *)bytes, size}, 1);
    memcpy(stream->output + stream->output_bytes, bytes, size);
    stream->output_bytes += size;
    return true;
}

static long bio_control(BIO *bio, int command, long number, void *pointer)
{
    (void)bio;
    (void)number;
    (void)pointer;
    return command == BIO_CTRL_FLUSH; /* stream_send() flushes at its end */
}

static void prepare_tls(void)
{
    if (pthread_key_create(&shared.output_key, free) ||
        !(shared.bio_method = BIO_meth_new(BIO_TYPE_SOURCE_SINK, "shoalfs stream")))
        return;
    BIO_meth_set_read_ex(shared.bio_method, bio_read);
    BIO_meth_set_write_ex(shared.bio_method, bio_write);
    BIO_meth_set_ctrl(shared.bio_method, bio_control);
}

static int adopt_tls(struct stream *stream, struct tls_session *session)
{
    BIO *bio;

    assert(session->ssl);
    assert(!session->users);
    pthread_once(&shared.once, prepare_tls);
    bio = shared.bio_method ? BIO_new(shared.bio_method) : NULL;
    if (!bio)
        return ENOMEM;
    stream->tls = *session;
    session->ssl = NULL;
    BIO_set_data(bio, stream);
    BIO_set_init(bio, true);
    SSL_set_bio(stream->tls.ssl, bio, bio);
    /* Freeing the buffers after each record pays only on a server, which has many idle sessions. */
    if (!stream->is_server)
        SSL_clear_mode(stream->tls.ssl, SSL_MODE_RELEASE_BUFFERS);
    return 0;
}

struct stream *stream_adopt(int fd, struct tls_session *session, bool is_server)
{
    size_t capacity = session && !is_server ? BULK_BYTES : SMALL_BYTES;
    struct stream *stream = malloc(sizeof *stream + capacity);
    int error;

    if (!stream)
        return NULL;
    *stream = (struct stream){.fd = fcntl(fd, F_DUPFD_CLOEXEC, 0), .is_server = is_server, .capacity = capacity};
    error = stream->fd < 0 ? errno : 0;
    if (!error && session)
        error = adopt_tls(stream, session);
    if (!error)
        return stream;
    stream_close(stream);
    errno = error;
    return NULL;
}

void stream_use_channel(struct stream *stream, struct channel *channel)
{
    stream->channel = channel;
    if (channel)
        channel->socket_fd = stream->fd;
}

void stream_close(struct stream *stream)
{
    SSL_free(stream->tls.ssl);
    if (stream->fd >= 0)
        close(stream->fd);
    free(stream);
}

void stream_interrupt(struct stream *stream)
{
    if (stream->channel)
        stream->channel->is_interrupted = true;
    shutdown(stream->fd, SHUT_RDWR);
}

static void fail_tls(struct stream *stream)
{
    fail(stream, SSL_get_shutdown(stream->tls.ssl) & SSL_RECEIVED_SHUTDOWN ? ECONNRESET : EPROTO);
    ERR_clear_error(); /* or this thread's next call would seem to fail, on whatever session */
}

/* NULL: there is no memory, and each record is sent by itself. */
static unsigned char *output_of_thread(void)
{
    unsigned char *output = pthread_getspecific(shared.output_key);

    if (!output && (output = malloc(BULK_BYTES)) && pthread_setspecific(shared.output_key, output)) {
        free(output);
        return NULL;
    }
    return output;
}

int stream_send(struct stream *stream, struct iovec *parts, size_t count, int timeout_ms)
{
    if (stream->channel)
        return stream->channel->send(stream->channel, parts, count, timeout_ms);
    stream->timeout_ms = timeout_ms;
    stream->deadline_ms = stream_now_ms() + timeout_ms;
    if (!stream->tls.ssl) {
        send_raw(stream, parts, count);
        return stream->error;
    }
    stream->output = count == 1 && parts->iov_len <= SSL3_RT_MAX_PLAIN_LENGTH ? NULL : output_of_thread();
    for (; count && !stream->error; parts++, count--)
        if (!tls_session_write(&stream->tls, parts->iov_base, parts->iov_len))
            fail_tls(stream);
    flush(stream);
    stream->output = NULL;
    return stream->error;
}

int64_t stream_taken_ms(const struct stream *stream)
{
    return stream->channel ? stream->channel->taken_ms : stream->taken_ms;
}

static size_t receive(struct stream *stream, char *buffer, size_t size)
{
    size_t at = 0;

    for (size_t count = 1; at < size && count && !stream->error; at += count) {
        if (!stream->tls.ssl) {
            count = receive_raw(stream, buffer + at, size - at);
        } else if (!SSL_read_ex(stream->tls.ssl, buffer + at, size - at, &count)) {
            count = 0;
            if (stream->may_wait || SSL_get_error(stream->tls.ssl, 0) != SSL_ERROR_WANT_READ)
                fail_tls(stream);
        }
    }
    return at;
}

int stream_receive(struct stream *stream, void *buffer, size_t size, int64_t deadline_ms)
{
    if (stream->channel)
        return stream->channel->receive(stream->channel, buffer, size, deadline_ms);
    stream->deadline_ms = deadline_ms;
    stream->timeout_ms = 0;
    stream->may_wait = true;
    receive(stream, buffer, size);
    return stream->error;
}

int stream_take(struct stream *stream, void *buffer, size_t size, size_t *count)
{
    if (stream->channel)
        return stream->channel->take(stream->channel, buffer, size, count);
    stream->may_wait = false;
    *count = receive(stream, buffer, size);
    return stream->error;
}

void stream_expect(struct stream *stream, size_t bytes)
{
    bool gathers = !stream->channel && bytes >= GATHERED_BYTES + SSL3_RT_MAX_PACKET_SIZE; /* it may have a part */

    if (gathers != stream->gathers &&
        !setsockopt(stream->fd, SOL_SOCKET, SO_RCVLOWAT, &(int){gathers ? GATHERED_BYTES : 1}, sizeof(int)))
        stream->gathers = gathers;
}

bool stream_is_moving(const struct stream *stream, int timeout_ms, int64_t overdue_ms)
{
    struct tcp_info info;
    socklen_t size = sizeof info;

    if (stream->channel || getsockopt(stream->fd, IPPROTO_TCP, TCP_INFO, &info, &size))
        return false;
    return MIN(overdue_ms, (int64_t)info.tcpi_last_data_recv - timeout_ms) <
           (int64_t)info.tcpi_rtt * ROUND_TRIPS / 1000;
}

int stream_fd(const struct stream *stream)
{
    return stream->fd;
}

struct pollfd stream_watch(struct stream *stream)
{
    /* Input in the buffers causes no event, but room for the answer does. */
    bool has_input = stream->start < stream->end || (stream->tls.ssl && SSL_pending(stream->tls.ssl));

    return (struct pollfd){stream->channel ? stream->channel->watch(stream->channel) : stream->fd,
                           has_input ? POLLOUT : POLLIN, 0};
}

bool stream_has_news(struct stream *stream)
{
    return !stream->channel || stream->channel->has_news(stream->channel);
}
