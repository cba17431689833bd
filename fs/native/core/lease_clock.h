/*
 * Until when the native extension may answer from leased data, and how long the kernel may cache these answers.
 */
#pragma once

#include <Python.h>

#include <linux/fuse.h>
#include <stdbool.h>

/* CLOCK_BOOTTIME. */
double lease_now_s(void);

/* The remaining lease time; 0 or less: the extension answers nothing. */
double lease_left_s(void);

/* False: the kernel must not cache names. */
bool kernel_keeps_names(void);

/* How long the kernel may cache the name and the attributes of a reply, given the remaining lease time. An entry is
 * recorded (askers.h). */
void set_entry_validity(const struct fuse_in_header *header, struct fuse_entry_out *answer, double left_s);
void set_attr_validity(struct fuse_attr_out *answer, double left_s);

void split_seconds(double valid_s, uint64_t *seconds, uint32_t *nanoseconds);

/* Call when the session ends. */
void lease_clock_end(void);

extern PyMethodDef lease_clock_methods[]; /* the functions that Python calls */
