/*
 * Finds out in which system call a thread is that waits for a reply (/proc/PID/syscall in proc(5)).
 *
 * The kernel requests a directory's attributes in the same way for stat(2) and to check permissions. Only the first
 * needs the size and the times, which in a shared directory only the leader knows. And it looks a name up in the same
 * way whether or not it is about to create it.
 */
#pragma once

#include <stdbool.h>
#include <stdint.h>

#define CALLERS_MAX 64 /* threads that are remembered; one takes the place of another */

/* The permission checks of one thread in a row, in one directory, for an open with O_CREAT. */
struct caller {
    uint32_t thread, checks;
    uint64_t directory;
};

/* Whether /proc is that of this process's PID namespace. */
bool callers_are_visible(void);

/* Whether the thread opens or renames, so that it gets no attributes. False also if that is hidden: outside the mount's
 * PID namespace, and without the right to trace the thread. */
bool caller_checks_rights(struct caller *callers, uint32_t thread, uint64_t directory);

/* Whether the thread's lookup is for the last component of an open with O_CREAT: only then has the kernel checked the
 * directory twice, for the search and for the new name (lookup_open() in Linux's fs/namei.c). */
bool caller_creates(struct caller *callers, uint32_t thread, uint64_t directory);
