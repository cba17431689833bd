/*
 * Checks the permits of a restricted client for reading, as `allows` in base/permit.py. This only ever lets a request
 * pass: the others are declined, and the gate in Python refuses them once it has asked the leader.
 */
#pragma once

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#include "transport/native/constants.h"

struct permits;

/* ``serials``: those of the name's grants, each as 8 big-endian bytes. NULL, which allows nothing: there is no grant,
 * no memory, or no keyed BLAKE2b in this OpenSSL. */
struct permits *permits_new(const void *key, size_t key_bytes, const char *name, size_t name_bytes, const void *serials,
                            size_t serials_bytes);
void permits_free(struct permits *permits);

/* ``permit`` has PERMIT_BYTES, or is NULL. */
bool permits_allow(const struct permits *permits, const unsigned char *permit, uint64_t chunk);
