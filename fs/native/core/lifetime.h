/* Begins and ends all parts of the session. */
#pragma once

#include "core/session.h"

/* Initializes a session that is all zeros. */
void session_init(struct session *session);

/* Answers what waits with EIO, ends the threads, and frees everything. Another session may follow. */
void session_end(struct session *session);
