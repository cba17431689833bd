/* The token bucket of one rate of a cap (caps.h). An amount of 0 is of a thread that waits between its changes. */
#pragma once

#include "core/load_state.h"

#define TICK_S 0.004 /* the pause between two looks at the requests that are held */

/* ``credit_s``: by how much its user may be ahead of the rate. False counts as holding a request for one tick. */
bool bucket_has_room(struct bucket *bucket, uint32_t amount, double credit_s, double now_s);

void bucket_pay(struct bucket *bucket, uint32_t amount, double now_s);
