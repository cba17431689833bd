#include "core/lease_clock.h"
#include "create/made_requests.h"

#include <errno.h>
#include <fcntl.h>
#include <string.h>
#include <sys/stat.h>

#include "core/askers.h"
#include "core/reply.h"

#define TIME_S_MIN (-(1LL << 31)) /* before 1901 or after 2262 Python finds the nearest time that can be stored */
#define TIME_S_MAX (INT64_MAX / NS)
#define KILL_SET_ID (1u << 11) /* FATTR_KILL_SUIDGID, missing in older headers; each chown(2) sets it */

/* The kernel requests the attributes after each open with O_TRUNC. Python answers for a closed file, except when they
 * are set: git, rsync and unzip do that after the close. */
bool describe_made(const struct fuse_in_header *header, const void *Py_UNUSED(body), size_t Py_UNUSED(size))
{
    struct made_file *file = made_files_find(&made_files, header->nodeid);
    struct fuse_attr_out answer = {0};
    double left_s = file && (!file->closed || header->opcode == FUSE_SETATTR) ? lease_left_s() : 0;

    if (left_s <= 0)
        return false;
    /* While the file is being written, the kernel requests them each time. */
    if ((header->opcode != FUSE_SETATTR || asker_gets(header, file->node)) && !file->size)
        set_attr_validity(&answer, left_s);
    made_file_describe(file, &answer.attr);
    file->reported = true;
    send_reply(header->unique, 0, &answer, sizeof answer);
    return true;
}

bool write_made(const struct fuse_in_header *header, const void *body, size_t size)
{
    struct made_file *file = made_files_find(&made_files, header->nodeid);
    struct fuse_write_in asked;
    struct fuse_write_out done = {0};

    if (!file || size < sizeof asked)
        return false;
    memcpy(&asked, body, sizeof asked);
    if (asked.fh != file->handle || asked.write_flags & FUSE_WRITE_CACHE || asked.offset != file->size ||
        asked.size != size - sizeof asked || (file->flags & O_ACCMODE) == O_RDONLY)
        return false;
    if (!made_files_write(&made_files, file, (const char *)body + sizeof asked, asked.size))
        return false;
    file->written_ns = present_ns();
    file->set &= ~(uint32_t)FATTR_MTIME;
    file->reported = false;
    done.size = asked.size;
    send_reply(header->unique, 0, &done, sizeof done);
    return true;
}

static bool can_count(uint64_t seconds, uint32_t nanoseconds)
{
    return (int64_t)seconds >= TIME_S_MIN && (int64_t)seconds < TIME_S_MAX && nanoseconds < NS;
}

/* What the leader will allow the file's creator to set (mds/ops/namespace/create.py), excluding times that only the
 * leader may choose. */
static bool may_set(const struct fuse_in_header *header, const struct made_file *file,
                    const struct fuse_setattr_in *asked)
{
    const uint32_t known = FATTR_MODE | FATTR_UID | FATTR_GID | FATTR_ATIME | FATTR_MTIME | FATTR_FH | FATTR_LOCKOWNER;

    if (header->uid != file->uid || asked->valid & ~(known | KILL_SET_ID)) /* no file here has such bits */
        return false;
    if (!(asked->valid & (FATTR_MODE | FATTR_UID | FATTR_GID | FATTR_ATIME | FATTR_MTIME)))
        return false;
    if (asked->valid & FATTR_MODE && asked->mode & (S_ISUID | S_ISGID))
        return false;
    if (file->uid && ((asked->valid & FATTR_UID && asked->uid != file->uid) ||
                      (asked->valid & FATTR_GID && asked->gid != file->gid)))
        return false;
    return can_count(asked->atime, asked->atimensec) && can_count(asked->mtime, asked->mtimensec);
}

bool set_made(const struct fuse_in_header *header, const void *body, size_t size)
{
    struct made_file *file = made_files_find(&made_files, header->nodeid);
    struct fuse_setattr_in asked;

    if (!file || size < sizeof asked)
        return false;
    memcpy(&asked, body, sizeof asked);
    if (lease_left_s() <= 0 || !may_set(header, file, &asked))
        return false;
    if (asked.valid & FATTR_MODE)
        file->set_mode = asked.mode & 07777;
    if (asked.valid & FATTR_UID)
        file->set_uid = asked.uid;
    if (asked.valid & FATTR_GID)
        file->set_gid = asked.gid;
    if (asked.valid & FATTR_ATIME)
        file->set_atime_ns = (int64_t)asked.atime * NS + asked.atimensec;
    if (asked.valid & FATTR_MTIME)
        file->set_mtime_ns = (int64_t)asked.mtime * NS + asked.mtimensec;
    file->set |= asked.valid & (FATTR_MODE | FATTR_UID | FATTR_GID | FATTR_ATIME | FATTR_MTIME);
    file->changed_ns = present_ns();
    return describe_made(header, body, size);
}

/* It has none of the attributes that the kernel requests before a write or a permission check. */
bool deny_attribute_of_made(const struct fuse_in_header *header, const void *body, size_t size)
{
    const char *name = (const char *)body + sizeof(struct fuse_getxattr_in);

    if (size < sizeof(struct fuse_getxattr_in) || !memchr(name, 0, size - sizeof(struct fuse_getxattr_in)))
        return false;
    if (!made_files_find(&made_files, header->nodeid) || strncmp(name, "security.", 9) || !name[9])
        return false;
    send_reply(header->unique, ENODATA, NULL, 0);
    return true;
}

bool close_made(const struct fuse_in_header *header, const void *body, size_t size)
{
    struct made_file *file = made_files_find(&made_files, header->nodeid);
    uint64_t handle;

    if (!file || size < sizeof handle)
        return false;
    memcpy(&handle, body, sizeof handle); /* the first field of FLUSH and RELEASE */
    if (handle != file->handle || file->closed)
        return false;
    if (header->opcode == FUSE_RELEASE)
        made_files_close(&made_files, file);
    send_reply(header->unique, 0, NULL, 0);
    return true;
}
