#include "core/requests.h"

#include <errno.h>
#include <string.h>

#include "core/askers.h"
#include "create/made_requests.h"
#include "create/makes.h"
#include "cache/bare.h"
#include "cache/dirents.h"
#include "cache/loaded.h"
#include "cache/names.h"
#include "cache/opens.h"
#include "read/reads.h"
#include "core/reply.h"
#include "core/trace.h"
#include "transport/native/constants.h"

enum {
    TMPFILE = 51,
    STATX = 52,
    COPY_FILE_RANGE_64 = 53
}; /* missing in older headers */

#define IOCTL_LENGTH_BITS 0x3FFF0000u

/* All ioctls except ours. Python up to 3.12 makes one in every open(), for isatty(3). */
static bool deny_ioctl(const struct fuse_in_header *header, const void *body, size_t size)
{
    struct fuse_ioctl_in asked;

    if (size >= sizeof asked) {
        memcpy(&asked, body, sizeof asked);
        if (asked.flags & FUSE_IOCTL_DIR && (asked.cmd & ~IOCTL_LENGTH_BITS) == FETCH_IOCTL)
            return false;
    }
    send_reply(header->unique, ENOTTY, NULL, 0);
    return true;
}

/* Only a mount without open requests counts the kernel's references. There is no reply. */
static bool ignore_forget(const struct fuse_in_header *Py_UNUSED(header), const void *Py_UNUSED(body),
                          size_t Py_UNUSED(size))
{
    return !opens_are_refused();
}

#define NAME_BEHIND(type) .name_at = sizeof(struct type)
#define CHANGES .changes = true
#define WAITED_FOR .is_waited_for = true

static const struct request_kind kinds[] = {
    [FUSE_LOOKUP] = {{lookup_loaded, lookup_here}, deny_here, .concerns = ITS_NAME, WAITED_FOR},
    [FUSE_FORGET] = {{0}, ignore_forget, .concerns = NO_FILE},
    [FUSE_GETATTR] = {{stat_loaded, stat_here}, describe_made, .concerns = ITS_DIRECTORY, WAITED_FOR},
    [FUSE_SETATTR] = {{0}, set_made, .concerns = ITS_RIGHTS, CHANGES, WAITED_FOR},
    [FUSE_READLINK] = {{0}, .concerns = ITS_FILE, WAITED_FOR},
    [FUSE_SYMLINK] = {{0}, .concerns = ITS_NEW_NAME, CHANGES, WAITED_FOR},
    [FUSE_MKNOD] = {{0}, .concerns = ITS_NEW_NAME, NAME_BEHIND(fuse_mknod_in), CHANGES, WAITED_FOR},
    [FUSE_MKDIR] = {{0}, .concerns = ITS_NEW_NAME, NAME_BEHIND(fuse_mkdir_in), CHANGES, WAITED_FOR},
    [FUSE_UNLINK] = {{0}, .concerns = ITS_NAME, CHANGES, WAITED_FOR},
    [FUSE_RMDIR] = {{0}, .concerns = EVERY_FILE, CHANGES, WAITED_FOR},
    [FUSE_RENAME] = {{0}, .concerns = A_RENAME, NAME_BEHIND(fuse_rename_in), CHANGES, WAITED_FOR},
    [FUSE_LINK] = {{0}, .concerns = A_LINK, NAME_BEHIND(fuse_link_in), CHANGES, WAITED_FOR},
    [FUSE_OPEN] = {{open_here}, .concerns = ITS_FILE, WAITED_FOR},
    [FUSE_READ] = {{note_read, read_loaded, read_here, read_from_chunks}, .concerns = ITS_FILE},
    [FUSE_WRITE] = {{0}, write_made, .concerns = ITS_FILE, CHANGES},
    [FUSE_STATFS] = {{0}, .concerns = ITS_FILE, WAITED_FOR},
    [FUSE_RELEASE] = {{close_here}, close_made, .concerns = ITS_FILE},
    [FUSE_FSYNC] = {{0}, .concerns = ITS_FILE, WAITED_FOR},
    [FUSE_SETXATTR] = {{0}, .concerns = ITS_RIGHTS, CHANGES, WAITED_FOR},
    [FUSE_GETXATTR] = {{attributes_here}, deny_attribute_of_made, .concerns = ITS_FILE, WAITED_FOR},
    [FUSE_LISTXATTR] = {{attributes_here}, .concerns = ITS_FILE, WAITED_FOR},
    [FUSE_REMOVEXATTR] = {{0}, .concerns = ITS_RIGHTS, CHANGES},
    [FUSE_FLUSH] = {{close_here}, close_made, .concerns = ITS_FILE, WAITED_FOR},
    [FUSE_INIT] = {{0}, .concerns = ITS_FILE},
    [FUSE_OPENDIR] = {{0}, .concerns = ITS_FILE, WAITED_FOR},
    [FUSE_READDIR] = {{list_here}, .concerns = ITS_DIRECTORY, WAITED_FOR},
    [FUSE_RELEASEDIR] = {{list_here}, .concerns = ITS_FILE},
    [FUSE_FSYNCDIR] = {{0}, .concerns = ITS_DIRECTORY},
    [FUSE_GETLK] = {{0}, .concerns = ITS_FILE},
    [FUSE_SETLK] = {{0}, .concerns = ITS_FILE},
    [FUSE_SETLKW] = {{0}, .concerns = ITS_FILE},
    [FUSE_ACCESS] = {{0}, .concerns = ITS_FILE},
    [FUSE_CREATE] = {{0}, make_here, .concerns = ITS_NEW_NAME, NAME_BEHIND(fuse_create_in), CHANGES, WAITED_FOR},
    [FUSE_INTERRUPT] = {{0}, .concerns = NO_FILE},
    [FUSE_IOCTL] = {{deny_ioctl}, .concerns = ITS_FILE},
    [FUSE_POLL] = {{0}, .concerns = ITS_FILE},
    [FUSE_BATCH_FORGET] = {{0}, ignore_forget, .concerns = NO_FILE},
    [FUSE_FALLOCATE] = {{0}, .concerns = ITS_FILE, CHANGES},
    [FUSE_READDIRPLUS] = {{list_here}, .concerns = ITS_DIRECTORY, WAITED_FOR},
    [FUSE_RENAME2] = {{0}, .concerns = A_RENAME, NAME_BEHIND(fuse_rename2_in), CHANGES, WAITED_FOR},
    [FUSE_LSEEK] = {{0}, .concerns = ITS_FILE},
    [FUSE_COPY_FILE_RANGE] = {{0}, .concerns = EVERY_FILE, CHANGES},
    [TMPFILE] = {{0}, .concerns = ITS_FILE, CHANGES},
    [STATX] = {{0}, .concerns = ITS_DIRECTORY, WAITED_FOR},
    [COPY_FILE_RANGE_64] = {{0}, .concerns = EVERY_FILE, CHANGES},
};

const struct request_kind *request_kind(uint32_t opcode)
{
    return &kinds[opcode < sizeof kinds / sizeof *kinds ? opcode : 0]; /* there is no operation 0 */
}

bool answer_concurrently(const void *message, size_t size)
{
    struct fuse_in_header header;
    const struct request_kind *kind;

    if (size < sizeof header)
        return false;
    memcpy(&header, message, sizeof header);
    trace_request(&header, (const char *)message + sizeof header, size - sizeof header);
    kind = request_kind(header.opcode);
    if (kind->is_waited_for)
        asker_heard(&header);
    if (refuse_here(&header))
        return true;
    for (size_t i = 0; i < ANSWERERS_MAX && kind->concurrent[i]; i++)
        if (kind->concurrent[i](&header, (const char *)message + sizeof header, size - sizeof header))
            return true;
    return false;
}

bool answer_for_new_files(const void *message, size_t size, bool only_forgets)
{
    struct fuse_in_header header;
    answerer answer;

    if (size < sizeof header)
        return false;
    memcpy(&header, message, sizeof header);
    answer = request_kind(header.opcode)->for_new_files;
    if (only_forgets && answer != ignore_forget)
        return false;
    return answer && answer(&header, (const char *)message + sizeof header, size - sizeof header);
}
