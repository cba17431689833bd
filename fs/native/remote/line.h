/*
 * A line is a connection to a chunkserver that Python has established and handed to the reader threads. They share it:
 * each sends its own GET, and one of the waiting threads receives for all, into the buffer of the thread that sent the
 * request.
 *
 * Anything unusual ends the line, and with it all its calls. Only Python makes a new one.
 */
#pragma once

#include <stdatomic.h>
#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#include "remote/frames.h"

/* `LineState` in fs/native/read_interface.py */
enum line_state { LINE_OPEN, LINE_CLOSED, LINE_LATE, LINE_GARBLED };

struct line;

/* Returns it with one reference and a duplicate of the socket, which must be non-blocking. ``finished``: see
 * tls_take(); without TLS its size is 0. NULL: there is no memory, no descriptor, or no such session. */
struct line *line_new(int fd, const void *finished, size_t finished_size, unsigned timeout_ms);
void line_use(struct line *line);
void line_release(struct line *line);

/* Call it before the last release. Waits for no server. Afterwards no thread touches the TLS session. */
void line_close(struct line *line);

enum line_state line_state(const struct line *line);
/* How many replies it has received. */
uint64_t line_replies(const struct line *line);

struct get {
    const struct copy *copy;
    uint64_t offset; /* in the chunk */
    size_t size;     /* of ``blocks``, and of the only payload that is accepted */
    char *blocks;
    unsigned char *control; /* has CONTROL_BYTES_MAX */
    size_t control_bytes;
};

/* Fills ``blocks``, ``control`` and ``control_bytes``; nothing is verified. False: the server has refused, or the
 * line has ended. Waits no longer than the line's timeout. */
bool line_get(struct line *line, struct get *get);
