/* Dispatch. The table of requests has, for each FUSE operation, the handlers that may answer it without Python. */
#pragma once

#include "core/request.h"
#include "core/sections.h"

/* ``message`` must outlive the request. False: it is shorter than a header. */
bool request_parse(struct session *session, struct request *request, const void *message, size_t size);

/* Tries the handlers that any thread may run. False: they decline. request_complete() must follow in either case.
 * A receiver passes its ``replying`` section, which is entered with the decision. */
bool request_decide(struct session *session, struct request *request, struct section *replying);

/* Carries out the decision, without the lock. False: the read engine declines, so Python has to answer after all. */
bool request_complete(struct session *session, struct request *request);

/* For Python's thread: each decides and completes, or returns false. */
bool answer_concurrently(struct session *session, struct request *request);
bool answer_for_new_files(struct session *session, struct request *request, bool only_forgets);
