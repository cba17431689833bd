#include "create/made_requests.h"

#include <errno.h>
#include <fcntl.h>
#include <string.h>
#include <sys/eventfd.h>
#include <sys/stat.h>

#include "core/askers.h"
#include "core/session.h"

#define TIME_S_MIN (-(1LL << 31)) /* before 1901 or after 2262 Python finds the nearest time that can be stored */
#define TIME_S_MAX (INT64_MAX / NS)
#define KILL_SET_ID (1u << 11) /* FATTR_KILL_SUIDGID, missing in older headers; each chown(2) sets it */

/* The kernel requests the attributes after each open with O_TRUNC. Python answers for a closed file, except when they
 * are set: git, rsync and unzip do that after the close. */
bool describe_made(struct session *session, struct request *request)
{
    struct made_file *file = made_files_find(&session->makes.files, request->header.nodeid);
    bool is_setattr = request->header.opcode == FUSE_SETATTR;
    struct fuse_attr attr = {0};

    if (!file || (file->closed && !is_setattr) || request->left_s <= 0)
        return false;
    made_file_describe(file, &attr);
    file->reported = true;
    if (!keep_file(&session->makes.kept, file))
        return false;
    reply_attributes(request, &session->leases, &attr);
    /* The kernel must not cache a reply that is not tracked, nor the attributes of a file that is being written. */
    if ((is_setattr && !asker_gets(&session->askers, request, file->node)) || file->size)
        request->reply.attr = (struct fuse_attr_out){.attr = attr};
    return true;
}

bool write_made(struct session *session, struct request *request)
{
    struct made_file *file = made_files_find(&session->makes.files, request->header.nodeid);
    struct fuse_write_in asked;

    if (!file || !request_argument(request, &asked, sizeof asked))
        return false;
    if (asked.fh != file->handle || !write_is_plain(&asked) || asked.offset != file->size ||
        asked.size != request->size - sizeof asked || (file->flags & O_ACCMODE) == O_RDONLY)
        return false;
    if (!keep_bytes(&session->makes.kept, file, request->body + sizeof asked, asked.size) ||
        !made_files_write(&session->makes.files, file, request->body + sizeof asked, asked.size))
        return false;
    file->written_ns = present_ns();
    file->set &= ~(uint32_t)FATTR_MTIME;
    file->reported = false;
    request->reply.write.size = asked.size;
    return keep_file(&session->makes.kept, file) &&
           reply_with(request, &request->reply.write, sizeof request->reply.write);
}

static bool can_count(uint64_t seconds, uint32_t nanoseconds)
{
    return (int64_t)seconds >= TIME_S_MIN && (int64_t)seconds < TIME_S_MAX && nanoseconds < NS;
}

/* What the leader will allow the file's creator to set (mds/messages/new_files.py), excluding times that only the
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
    if (file->is_mapped && asked->valid & (FATTR_UID | FATTR_GID))
        return false;
    if (file->uid && ((asked->valid & FATTR_UID && asked->uid != file->uid) ||
                      (asked->valid & FATTR_GID && asked->gid != file->gid)))
        return false;
    return can_count(asked->atime, asked->atimensec) && can_count(asked->mtime, asked->mtimensec);
}

bool set_made(struct session *session, struct request *request)
{
    struct made_file *file = made_files_find(&session->makes.files, request->header.nodeid);
    struct fuse_setattr_in asked;

    if (!file || !request_argument(request, &asked, sizeof asked))
        return false;
    if (request->left_s <= 0 || made_files_is_passed(file) || !may_set(&request->header, file, &asked))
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
    return describe_made(session, request);
}

/* It has none of the attributes that the kernel requests before a write or a permission check. */
bool deny_attribute_of_made(struct session *session, struct request *request)
{
    const char *name = request->body + sizeof(struct fuse_getxattr_in);

    if (request->size < sizeof(struct fuse_getxattr_in) ||
        !memchr(name, 0, request->size - sizeof(struct fuse_getxattr_in)))
        return false;
    if (!made_files_find(&session->makes.files, request->header.nodeid) || strncmp(name, "security.", 9) || !name[9])
        return false;
    return reply_error(request, ENODATA);
}

bool close_made(struct session *session, struct request *request)
{
    struct made_file *file = made_files_find(&session->makes.files, request->header.nodeid);
    uint64_t handle; /* the first field of FLUSH and RELEASE */

    if (!file || !request_argument(request, &handle, sizeof handle))
        return false;
    if (handle != file->handle || file->closed)
        return false;
    if (request->header.opcode == FUSE_RELEASE) {
        file->closed = true;
        if (!keep_file(&session->makes.kept, file))
            return file->closed = false;
    }
    made_files_flush(&session->makes.files, file);
    if (session->makes.wake >= 0 && !eventfd_write(session->makes.wake, 1))
        session->makes.wake = -1;
    return reply_with(request, NULL, 0);
}
