#include <Python.h>

#include "create/buffered_requests.h"

#include <errno.h>
#include <fcntl.h>
#include <string.h>
#include <sys/param.h>
#include <sys/stat.h>

#include "core/askers.h"
#include "core/session.h"
#include "create/granted.h"
#include "create/buffered_bytes.h"
#include "create/changes.h"

#define TIME_S_MIN (-(1LL << 31)) /* before 1901 or after 2262 Python finds the nearest time that can be stored */
#define TIME_S_MAX (INT64_MAX / NS)
#define KILL_SET_ID (1u << 11) /* FATTR_KILL_SUIDGID, missing in older headers; each chown(2) sets it */
#define SETTABLE (FATTR_MODE | FATTR_UID | FATTR_GID | FATTR_ATIME | FATTR_MTIME)
#define BUFFERED_HERE ((uint64_t)1 << 62) /* set in each handle that is given here */
#define SMALL_FILES_MIN 16 /* then writes pass the page cache: the kernel drops the pages of a small file unread */

bool describe_buffered(struct session *session, struct request *request)
{
    struct buffered_file *file = buffered_files_find(&session->creates.files, request->header.nodeid);
    bool is_setattr = request->header.opcode == FUSE_SETATTR;
    struct fuse_attr attr = {0};

    if (!file || request->left_s <= 0)
        return false;
    buffered_file_describe(file, &attr);
    reply_attributes(request, &session->leases, &attr);
    /* The kernel must not cache a reply that is not tracked, nor the attributes of a file that is being written. */
    if ((is_setattr && !asker_gets(&session->askers, request, file->node)) || file->size)
        request->reply.attr = (struct fuse_attr_out){.attr = attr};
    return true;
}

static bool can_count(uint64_t seconds, uint32_t nanoseconds)
{
    return (int64_t)seconds >= TIME_S_MIN && (int64_t)seconds < TIME_S_MAX && nanoseconds < NS;
}

/* What the leader will allow the file's creator to set (mds/messages/new_files.py). */
static bool may_set(const struct fuse_in_header *header, const struct buffered_file *file,
                    const struct fuse_setattr_in *asked)
{
    const uint32_t known = SETTABLE | FATTR_ATIME_NOW | FATTR_MTIME_NOW | FATTR_FH | FATTR_LOCKOWNER;

    if (header->uid != file->uid || asked->valid & ~(known | KILL_SET_ID)) /* no file here has such bits */
        return false;
    if (!(asked->valid & SETTABLE))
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

static void set_attributes(struct buffered_file *file, const struct fuse_setattr_in *asked)
{
    file->changed_ns = MAX(present_ns(), buffered_file_ctime_ns(file) + 1);
    if (asked->valid & FATTR_MODE)
        file->set_mode = asked->mode & 07777;
    if (asked->valid & FATTR_UID)
        file->set_uid = asked->uid;
    if (asked->valid & FATTR_GID)
        file->set_gid = asked->gid;
    if (asked->valid & FATTR_ATIME)
        file->set_atime_ns =
            asked->valid & FATTR_ATIME_NOW ? file->changed_ns : (int64_t)asked->atime * NS + asked->atimensec;
    if (asked->valid & FATTR_MTIME)
        file->set_mtime_ns =
            asked->valid & FATTR_MTIME_NOW ? file->changed_ns : (int64_t)asked->mtime * NS + asked->mtimensec;
    file->set |= asked->valid & SETTABLE;
}

static bool is_ftruncate(const struct fuse_setattr_in *asked)
{
    const uint32_t dated = asked->valid & FATTR_MTIME_NOW ? FATTR_MTIME | FATTR_MTIME_NOW : 0;

    return (asked->valid & ~(dated | FATTR_LOCKOWNER | KILL_SET_ID)) == (FATTR_SIZE | FATTR_FH);
}

bool set_buffered(struct session *session, struct request *request)
{
    struct buffered_file *file = buffered_files_find(&session->creates.files, request->header.nodeid), changed;
    bool is_passed = file && buffered_files_is_passed(file);
    struct fuse_setattr_in asked;

    if (!file || !request_argument(request, &asked, sizeof asked) || request->left_s <= 0)
        return false;
    if (is_ftruncate(&asked))
        return resize_buffered(session, file, asked.fh, asked.size) && describe_buffered(session, request);
    if (!may_set(&request->header, file, &asked))
        return false;
    if (is_passed && (asked.valid & (FATTR_UID | FATTR_GID) || !may_add_version(&session->creates, file)))
        return false; /* a step that changes the owner needs a credit */
    if (file->flushed && !is_in_burst(&session->creates.bursts, request->header.pid, request->now_s))
        return false;
    changed = *file;
    set_attributes(&changed, &asked);
    if (asked.valid & (FATTR_UID | FATTR_GID) &&
        !granted_may_own(session, changed.set & FATTR_UID ? changed.set_uid : changed.first_uid,
                         changed.set & FATTR_GID ? changed.set_gid : changed.first_gid))
        return false;
    return change_file(&session->creates, file, &changed, is_passed ? NEXT_VERSION : SAME_PLACE) &&
           describe_buffered(session, request);
}

/* A buffered file has none of the attributes that the kernel requests before a write or a permission check. */
bool deny_attribute_of_buffered(struct session *session, struct request *request)
{
    const char *name = request->body + sizeof(struct fuse_getxattr_in);

    if (request->size < sizeof(struct fuse_getxattr_in) ||
        !memchr(name, 0, request->size - sizeof(struct fuse_getxattr_in)))
        return false;
    if (!buffered_files_find(&session->creates.files, request->header.nodeid) || strncmp(name, "security.", 9) ||
        !name[9])
        return false;
    return reply_error(request, ENODATA);
}

void give_handle(struct session *session, struct buffered_file *file, uint32_t flags)
{
    const struct grant *grant = granted_find(&session->creates.grants, file->parent);
    bool expects_small = grant->small_files >= SMALL_FILES_MIN && (flags & (O_ACCMODE | O_APPEND)) == O_WRONLY;

    file->flags = flags | (expects_small ? O_DIRECT : 0);
    file->handle = BUFFERED_HERE | (session->creates.first_handle + ++session->creates.handles);
    file->closed = false;
}

/* The kernel drops the pages of earlier handles. */
struct fuse_open_out describe_handle(const struct buffered_file *file)
{
    return (struct fuse_open_out){.fh = file->handle,
                                  .open_flags = file->flags & (O_DIRECT | O_APPEND) ? FOPEN_DIRECT_IO : 0};
}

static bool may_open(const struct fuse_in_header *header, const struct buffered_file *file, uint32_t flags)
{
    uint32_t mode = file->set & FATTR_MODE ? file->set_mode : file->first_mode, access = flags & O_ACCMODE;

    if (!file->closed || header->uid != file->uid || flags & WAITING_FLAGS)
        return false;
    if (file->is_mapped && ~mode & (S_IRUSR | S_IWUSR)) /* the kernel lets root pass, and the leader may not */
        return false;
    if (access != O_WRONLY && file->set & FATTR_ATIME) /* the read may have to be recorded */
        return false;
    return !(flags & O_TRUNC &&
             (file->size || buffered_files_is_passed(file))); /* a crash must leave old or new bytes */
}

bool open_buffered(struct session *session, struct request *request)
{
    struct buffered_file *file = buffered_files_find(&session->creates.files, request->header.nodeid), changed;
    struct fuse_open_in asked;

    if (!file || !request_argument(request, &asked, sizeof asked) || !granted_now(session, request, file->parent))
        return false;
    if (!may_open(&request->header, file, asked.flags))
        return false;
    changed = *file;
    give_handle(session, &changed, asked.flags);
    if (asked.flags & O_TRUNC)
        buffered_file_touch(&changed);
    changed.keeps_place = true;
    changed.unique = request->header.unique;
    changed.opcode = FUSE_OPEN;
    request->reply.open = describe_handle(&changed);
    return change_file(&session->creates, file, &changed, SAME_PLACE) &&
           reply_with(request, &request->reply.open, sizeof request->reply.open);
}

bool close_buffered(struct session *session, struct request *request)
{
    struct buffered_file *file = buffered_files_find(&session->creates.files, request->header.nodeid), changed;
    uint64_t handle; /* the first field of FLUSH and RELEASE */

    if (!file || !request_argument(request, &handle, sizeof handle))
        return false;
    if (handle != file->handle || file->closed)
        return false;
    changed = *file;
    changed.was_flushed = true;
    if (request->header.opcode == FUSE_RELEASE) {
        changed.closed = true;
        changed.was_read = false;
    } else if ((file->flags & O_ACCMODE) != O_RDONLY || !file->flushed) {
        if (!is_in_burst(&session->creates.bursts, request->header.pid, request->now_s))
            return false;
        count_in_burst(&session->creates.bursts, request->header.pid, request->now_s);
    }
    return change_file(&session->creates, file, &changed, CLOSED_PLACE) && reply_with(request, NULL, 0);
}
