/*
 * Answers OPEN, READ, FLUSH and RELEASE of files that Python has offered.
 *
 * Python offers an inode when it has everything that an open needs, and has no handle on the inode itself. Before any
 * of that becomes invalid Python withdraws the inode (fs/meta/open_handles.py, docs/internals/leases.md), and takes
 * over the opens that were counted here. So each inode belongs to one side: while it is in this table, only the table
 * knows how often it is open. If Python offers the bytes of the file too, READ is answered from them. The table holds a
 * reference to the bytes, and releases it only while it holds the interpreter's lock.
 */
#pragma once

#include <Python.h>

#include <linux/fuse.h>
#include <stdbool.h>
#include <stddef.h>

/* Return false if Python has to answer the request. */
bool open_here(const struct fuse_in_header *header, const void *body, size_t size);
bool close_here(const struct fuse_in_header *header, const void *body, size_t size); /* FLUSH and RELEASE */
bool note_read(const struct fuse_in_header *header, const void *body, size_t size); /* never answers */
bool read_here(const struct fuse_in_header *header, const void *body, size_t size);

/*
 * For mounts with `ro,nolock` (docs/internals/leases.md, "Mounts without open requests"): OPEN and FLUSH are answered
 * with ENOSYS, so the kernel does not send them again. Its READ requests then have no handle; name_by_inode() writes
 * one into the request, made of the inode's number.
 */
bool refuse_here(const struct fuse_in_header *header); /* false: the request is valid, and not answered yet */
bool opens_are_refused(void);
void name_by_inode(const struct fuse_in_header *header, void *body, size_t size);

/* Call when the session ends. */
void opens_end(void);

extern PyMethodDef opens_methods[]; /* the functions that Python calls */
