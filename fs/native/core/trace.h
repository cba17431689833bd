/*
 * Times the requests that the extension answers, while a profile runs (fs/fuse/profiler.py). Otherwise each hook costs
 * one load. Any thread may call the hooks.
 *
 * At most TRACED_MAX requests are kept until Python takes them. Of more, an even sample is kept, so the work of Python
 * does not grow with the load. A READ is chosen by its file and offset, so that a sample still shows what is read
 * twice.
 */
#pragma once

#include <Python.h>

#include <linux/fuse.h>

#define TRACED_MAX 4096

/* A request was received. A second call for the same request does nothing. */
void trace_request(const struct fuse_in_header *header, const void *body, size_t size);

/* Its reply, with a body of ``size`` bytes, is about to be sent. */
void trace_reply(uint64_t unique, size_t size);

extern PyMethodDef trace_methods[]; /* the functions that Python calls */
