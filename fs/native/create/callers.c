#include <Python.h>

#include "create/callers.h"

#include <fcntl.h>
#include <sched.h>
#include <sys/syscall.h>
#include <unistd.h>

#define LOOKS_MAX 3
#define OPENAT2 437 /* on all architectures; missing in older headers */

enum call {
    ANOTHER,
    WITHOUT_ATTRIBUTES,
    CREATING
};

bool callers_are_visible(void)
{
    char number[16] = {0};

    return readlink("/proc/self", number, sizeof number - 1) > 0 && strtol(number, NULL, 10) == getpid();
}

/* No 32-bit program has a kind of stat under one of these numbers, on x86-64 or ARM64. */
static enum call call_of(long number, const unsigned long long *arguments)
{
    switch (number) {
#if defined(__x86_64__)
    case SYS_creat:
        return CREATING;
    case SYS_open:
        return arguments[1] & O_CREAT ? CREATING : WITHOUT_ATTRIBUTES;
    case SYS_rename:
        return WITHOUT_ATTRIBUTES;
#endif
#if defined(__x86_64__) || defined(__aarch64__)
    case SYS_openat:
        return arguments[2] & O_CREAT ? CREATING : WITHOUT_ATTRIBUTES;
    case SYS_renameat:
    case SYS_renameat2:
    case OPENAT2:
        return WITHOUT_ATTRIBUTES;
#endif
    default:
        return ANOTHER;
    }
}

/* The line has the call's number, six arguments, the stack pointer and the program counter. Threads of the kernel and
 * of io_uring have no program counter, and their number means nothing. */
static enum call parse(const char *line)
{
    unsigned long long fields[8];
    char *end;
    long number = strtol(line, &end, 10);

    for (size_t i = 0; i < Py_ARRAY_LENGTH(fields); i++) {
        if (*end != ' ')
            return ANOTHER;
        fields[i] = strtoull(end, &end, 16);
    }
    return fields[7] ? call_of(number, fields) : ANOTHER;
}

static enum call present_call(uint32_t thread)
{
    char path[32], line[256] = {0};
    int fd;

    snprintf(path, sizeof path, "/proc/%u/syscall", thread);
    fd = open(path, O_RDONLY | O_CLOEXEC);
    if (fd < 0)
        return ANOTHER;
    for (int look = 0; look < LOOKS_MAX; look++) {
        ssize_t size = pread(fd, line, sizeof line - 1, 0);

        line[Py_MAX(size, 0)] = 0;
        if (strncmp(line, "running", strlen("running")))
            break;
        sched_yield(); /* the request has woken this process before the thread went to sleep */
    }
    close(fd);
    return parse(line);
}

bool caller_checks_rights(struct caller *callers, uint32_t thread, uint64_t directory)
{
    struct caller *caller = &callers[thread % CALLERS_MAX];
    enum call call = present_call(thread);
    uint32_t before = caller->thread == thread && caller->directory == directory ? caller->checks : 0;

    *caller = (struct caller){.thread = thread, .checks = call == CREATING ? before + 1 : 0, .directory = directory};
    return call != ANOTHER;
}

bool caller_creates(struct caller *callers, uint32_t thread, uint64_t directory)
{
    struct caller *caller = &callers[thread % CALLERS_MAX];
    bool creates = caller->thread == thread && caller->directory == directory && caller->checks == 2;

    if (caller->thread == thread)
        caller->checks = 0;
    return creates;
}
