/* Reads from and writes to the kernel. Any thread may, but never under the records' lock. */
#pragma once

#include "core/request.h"
#include "core/state.h"
#include "core/trace.h"

#define REPLY_PARTS_MAX 64

/* Memory for a request; NULL if there is none. */
void *device_new_buffer(const struct device *device);

/* Returns the size of a request; 0: there is none now; -1: the connection has ended. */
ssize_t device_read(const struct device *device, void *buffer);

/* Each request gets one reply. Returns 0 or an errno. The kernel waits for every request that was read, so ENOENT means
 * that the connection has ended. */
int send_reply(struct device *device, uint64_t unique, int error, const void *body, size_t size);

/* As send_reply(), of a body in at most REPLY_PARTS_MAX parts. */
int send_parts(struct device *device, uint64_t unique, int error, const struct iovec *body, size_t count);

/* Makes the kernel discard the inode's attributes, also those in replies that it has yet to install. */
void notify_attributes(struct device *device, uint64_t node);

/* Answers a request that no handler will get with an error, if it is of a kind that has a reply. */
void refuse_request(struct device *device, const void *message, size_t size, int error);
