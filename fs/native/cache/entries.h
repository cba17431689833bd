/* Packs the reply to a READDIRPLUS. Python decides what each entry says (fs/fuse/readdirplus.py). */
#pragma once

#include <Python.h>

#include <linux/fuse.h>
#include <stdbool.h>
#include <stdint.h>

#include "transport/native/constants.h"

struct listed_entry {
    const char *name; /* valid as long as the Python object that it came from */
    size_t length;
    uint64_t cookie;
    bool keeps_name, keeps_attributes; /* whether the kernel may cache it */
    struct fuse_attr attr;
};

/* Fills ``attr`` from an Inode. False: an exception is set. */
bool attributes_parse(PyObject *inode, struct fuse_attr *attr);

/* Parses one entry of pack_entries(). False: an exception is set. */
bool entry_parse(PyObject *given, struct listed_entry *entry);

extern PyMethodDef entries_methods[];
