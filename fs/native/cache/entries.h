/* Packs the reply to a READDIRPLUS. Python decides what each entry says (fs/fuse/readdirplus.py). */
#pragma once

#define PY_SSIZE_T_CLEAN
#include <Python.h>

#include <linux/fuse.h>
#include <stdbool.h>
#include <stdint.h>

struct listed_entry {
    const char *name; /* as long as the object lives that it was taken from */
    size_t length;
    uint64_t cookie;
    bool keeps_name, keeps_attributes; /* whether the kernel may */
    struct fuse_attr attr;
};

/* What an entry of pack_entries() says. False: an exception is set. */
bool entry_parse(PyObject *given, struct listed_entry *entry);

extern PyMethodDef entries_methods[]; /* what Python calls */
