/* For LD_PRELOAD: all threads but the first pause after a read(2) and before a writev(2), as if they were preempted. */
#include <stdatomic.h>
#include <sys/syscall.h>
#include <sys/uio.h>
#include <unistd.h>

static void pause_sometimes(void)
{
    static atomic_uint calls;

    if (gettid() != getpid() && calls++ % 7 == 0)
        usleep(1000);
}

ssize_t read(int fd, void *buffer, size_t size)
{
    ssize_t count = syscall(SYS_read, fd, buffer, size);

    if (count > 0)
        pause_sometimes();
    return count;
}

ssize_t writev(int fd, const struct iovec *parts, int count)
{
    pause_sometimes();
    return syscall(SYS_writev, fd, parts, count);
}
