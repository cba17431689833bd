/*
 * Answers GET and GET_MANY in the threads of transport/rpc/read_server.h. A connection's ``access`` is its permits.
 */
#pragma once

#include "disk.h"
#include "transport/rpc/read_server.h"

#define DISKS_MAX 256

/* The context of the service. */
struct disks;

extern const struct read_service get_service;

/* NULL, with errno. */
struct disks *disks_new(void);
/* Takes a reference to each. For Python's thread. */
void disks_set(struct disks *served, struct disk *const *disks, size_t count);
