/*
 * Times the requests that the extension answers, while a profile runs (fs/fuse/profiler.py). Otherwise each hook costs
 * one load. Any thread may call the hooks.
 *
 * At most TRACED_MAX requests are kept until Python takes them. Of more, an even sample is kept, so the work of Python
 * does not grow with the load. A READ is chosen by its file and offset, so that a sample still shows what is read
 * twice.
 */
#pragma once

#include "core/request.h"
#include "core/state.h"

/* A request was received. A second call for the same request does nothing. */
void trace_request(struct trace *trace, const struct request *request);

/* Its reply, with a body of ``size`` bytes, is about to be sent. */
void trace_reply(struct trace *trace, uint64_t unique, size_t size);

extern PyMethodDef trace_methods[];
