/*
 * Answers GETXATTR and LISTXATTR for inodes that have no extended attributes and no access control list. `ls -l` asks
 * for two attributes of every file. Python offers such inodes, and withdraws each before it can get an attribute
 * (fs/meta/lease_table.py). Nothing is answered after the lease clock has run out.
 */
#pragma once

#include <Python.h>

#include <linux/fuse.h>
#include <stdbool.h>
#include <stddef.h>

#define BARE_MAX 262144 /* inodes; further ones are not added */

/* Returns false if Python has to answer the request. */
bool attributes_here(const struct fuse_in_header *header, const void *body, size_t size);

/* Call when the session ends. */
void bare_end(void);

extern PyMethodDef bare_methods[]; /* the functions that Python calls */
