/*
 * A connection, with or without TLS, after the handshake, the checks of the peer and the hello
 * (`Bare` in transport/carriers/bare_link.py). One thread at a time uses a stream, and needs no interpreter's lock.
 *
 * Sending and receiving return 0 or an errno: ETIMEDOUT at the deadline, ECONNRESET if the peer has closed, EPROTO if
 * TLS fails. After any of them the stream can only be closed. Deadlines are on the clock of stream_now_ms().
 */
#pragma once

#include <poll.h>
#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>
#include <sys/uio.h>

#include "transport/native/channel.h"
#include "transport/native/tls_session.h"

struct stream;

/* Continues the connection on a duplicate of ``fd``. ``session`` moves into the stream; it is NULL without TLS. Call it
 * with the interpreter's lock. NULL, with errno: Python's connection is unchanged. */
struct stream *stream_adopt(int fd, struct tls_session *session, bool is_server);

/* Right after stream_adopt(): the bytes go through this channel, unless it is NULL. */
void stream_use_channel(struct stream *stream, struct channel *channel);

/* Sends nothing, so a forked child may close the idle streams of its parent. */
void stream_close(struct stream *stream);

/* Ends the connection, and so makes a call fail that waits in another thread. The caller excludes stream_close(). */
void stream_interrupt(struct stream *stream);

/* Sends all parts, of which there are at most IOV_MAX, and changes ``parts``. Over TLS each part begins a record.
 * ``timeout_ms`` limits the time in which the peer takes nothing. */
int stream_send(struct stream *stream, struct iovec *parts, size_t count, int timeout_ms);

/* When the peer last took bytes for which stream_send() had to wait. Any thread may ask. */
int64_t stream_taken_ms(const struct stream *stream);

/* Receives exactly ``size`` bytes. Small amounts come from a buffer, so it is cheap to receive a frame piece by piece.
 */
int stream_receive(struct stream *stream, void *buffer, size_t size, int64_t deadline_ms);

/* Receives up to ``size`` bytes without waiting for any. If ``count`` is less, no more have come: watch for them. */
int stream_take(struct stream *stream, void *buffer, size_t size, size_t *count);

/* At least so many bytes will come. If they are many, its watchers are not woken for each packet. */
void stream_expect(struct stream *stream, size_t bytes);

/* Whether TCP explains why a watcher has had no input for ``timeout_ms`` and ``overdue_ms`` more: round trips are long,
 * or too few bytes have come to wake it. */
bool stream_is_moving(const struct stream *stream, int timeout_ms, int64_t overdue_ms);

/* Its socket. */
int stream_fd(const struct stream *stream);

/* What to wait for until there may be input. The descriptor is always the same, or -1 after a failure. */
struct pollfd stream_watch(struct stream *stream);
/* After that wait. False: there is neither input nor an end, so watch again. */
bool stream_has_news(struct stream *stream);

/* CLOCK_MONOTONIC. */
int64_t stream_now_ms(void);
