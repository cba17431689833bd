#include <Python.h>

#include "core/requests.h"

#include <sys/eventfd.h>

#include "cache/dirents.h"
#include "cache/given.h"
#include "cache/misses.h"
#include "cache/names.h"
#include "cache/opens.h"
#include "cache/shared.h"
#include "core/askers.h"
#include "core/reply.h"
#include "core/session.h"
#include "core/trace.h"
#include "create/buffered_bytes.h"
#include "create/buffered_names.h"
#include "create/buffered_requests.h"
#include "create/creates.h"
#include "read/in_flight.h"
#include "write/gathering.h"

/* Missing in older headers. */
enum {
    TMPFILE = 51,
    STATX = 52,
    COPY_FILE_RANGE_64 = 53
};

#define IOCTL_LENGTH_BITS 0x3FFF0000u

/* All ioctls except ours. Python up to 3.12 makes one in every open(), for isatty(3). */
static bool deny_ioctl(struct session *Py_UNUSED(session), struct request *request)
{
    struct fuse_ioctl_in asked;

    if (request_argument(request, &asked, sizeof asked) && asked.flags & FUSE_IOCTL_DIR &&
        (asked.cmd & ~IOCTL_LENGTH_BITS) == FETCH_IOCTL)
        return false;
    return reply_error(request, ENOTTY);
}

/* Inode numbers belong to the metadata service, so the kernel's references are not counted. There is no reply. */
static bool ignore_forget(struct session *Py_UNUSED(session), struct request *Py_UNUSED(request))
{
    return true;
}

#define NAME_BEHIND(type) .name_at = sizeof(struct type)
#define LOOKS .writes = SEES_WRITES
#define APART .writes = SEES_OWN_WRITES
#define CHANGES .changes = true
#define WAITED_FOR .is_waited_for = true

static const struct request_kind kinds[] = {
    [FUSE_LOOKUP] = {.cached = answer_lookup,
                     .for_new_files = lookup_here,
                     .deferred = ask_reader,
                     .concerns = ITS_NAME,
                     WAITED_FOR,
                     LOOKS},
    [FUSE_FORGET] = {.for_new_files = ignore_forget, .concerns = NO_FILE},
    [FUSE_GETATTR] =
        {.cached = answer_getattr, .for_new_files = describe_buffered, .concerns = ITS_ATTRIBUTES, WAITED_FOR, APART},
    [FUSE_SETATTR] = {.for_new_files = set_buffered, .concerns = ITS_RIGHTS, CHANGES, WAITED_FOR},
    [FUSE_READLINK] = {.concerns = ITS_FILE, WAITED_FOR},
    [FUSE_SYMLINK] = {.concerns = ITS_NEW_NAME, CHANGES, WAITED_FOR},
    [FUSE_MKNOD] = {.concerns = ITS_NEW_NAME, NAME_BEHIND(fuse_mknod_in), CHANGES, WAITED_FOR},
    [FUSE_MKDIR] = {.concerns = ITS_NEW_NAME, NAME_BEHIND(fuse_mkdir_in), CHANGES, WAITED_FOR},
    [FUSE_UNLINK] = {.concerns = ITS_NAME, CHANGES, WAITED_FOR},
    [FUSE_RMDIR] = {.concerns = EVERY_FILE, CHANGES, WAITED_FOR},
    [FUSE_RENAME] =
        {.for_new_files = rename_buffered, .concerns = A_RENAME, NAME_BEHIND(fuse_rename_in), CHANGES, WAITED_FOR},
    [FUSE_LINK] = {.concerns = A_LINK, NAME_BEHIND(fuse_link_in), CHANGES, WAITED_FOR},
    [FUSE_OPEN] = {.cached = answer_open, .for_new_files = open_buffered, .concerns = ITS_FILE, WAITED_FOR, APART},
    [FUSE_READ] = {.cached = answer_read, .for_new_files = read_buffered, .concerns = ITS_FILE, APART},
    [FUSE_WRITE] = {.unlocked = write_permitted, .for_new_files = write_buffered, .concerns = ITS_FILE, CHANGES, APART},
    [FUSE_STATFS] = {.concerns = ITS_FILE, WAITED_FOR},
    [FUSE_RELEASE] = {.cached = answer_close, .for_new_files = close_buffered, .concerns = ITS_FILE, APART},
    [FUSE_FSYNC] = {.concerns = ITS_FILE, WAITED_FOR},
    [FUSE_SETXATTR] = {.concerns = ITS_RIGHTS, CHANGES, WAITED_FOR},
    [FUSE_GETXATTR] =
        {.cached = answer_xattr, .for_new_files = answer_attribute_here, .concerns = ITS_FILE, WAITED_FOR, LOOKS},
    [FUSE_LISTXATTR] = {.cached = answer_xattr, .concerns = ITS_FILE, WAITED_FOR},
    [FUSE_REMOVEXATTR] = {.concerns = ITS_RIGHTS, CHANGES},
    [FUSE_FLUSH] = {.cached = answer_close, .for_new_files = close_buffered, .concerns = ITS_FILE, WAITED_FOR, APART},
    [FUSE_INIT] = {.concerns = ITS_FILE},
    [FUSE_OPENDIR] = {.concerns = ITS_FILE, WAITED_FOR, LOOKS},
    [FUSE_READDIR] = {.unlocked = answer_readdir, .concerns = ITS_DIRECTORY, WAITED_FOR, LOOKS},
    [FUSE_RELEASEDIR] = {.unlocked = answer_readdir, .concerns = ITS_FILE, LOOKS},
    [FUSE_FSYNCDIR] = {.concerns = ITS_DIRECTORY},
    [FUSE_GETLK] = {.concerns = ITS_FILE},
    [FUSE_SETLK] = {.concerns = ITS_FILE},
    [FUSE_SETLKW] = {.concerns = ITS_FILE},
    [FUSE_ACCESS] = {.concerns = ITS_FILE},
    [FUSE_CREATE] =
        {.for_new_files = create_here, .concerns = ITS_NEW_NAME, NAME_BEHIND(fuse_create_in), CHANGES, WAITED_FOR},
    [FUSE_INTERRUPT] = {.concerns = NO_FILE},
    [FUSE_IOCTL] = {.unlocked = deny_ioctl, .concerns = ITS_FILE},
    [FUSE_POLL] = {.concerns = ITS_FILE},
    [FUSE_BATCH_FORGET] = {.for_new_files = ignore_forget, .concerns = NO_FILE},
    [FUSE_FALLOCATE] = {.for_new_files = allocate_buffered, .concerns = ITS_FILE, CHANGES},
    [FUSE_READDIRPLUS] = {.unlocked = answer_readdir, .concerns = ITS_DIRECTORY, WAITED_FOR, LOOKS},
    [FUSE_RENAME2] =
        {.for_new_files = rename_buffered, .concerns = A_RENAME, NAME_BEHIND(fuse_rename2_in), CHANGES, WAITED_FOR},
    [FUSE_LSEEK] = {.concerns = ITS_FILE},
    [FUSE_COPY_FILE_RANGE] = {.concerns = EVERY_FILE, CHANGES},
    [TMPFILE] = {.concerns = ITS_FILE, CHANGES},
    [STATX] = {.concerns = ITS_ATTRIBUTES, WAITED_FOR},
    [COPY_FILE_RANGE_64] = {.concerns = EVERY_FILE, CHANGES},
};

static void clear_decision(struct request *request)
{
    request->reply = (struct reply){0};
    request->engine = NULL;
    request->wanted.count = 0;
    request->ahead.count = request->ahead.room_bytes = 0;
    request->wake = -1;
    request->gathered.to = NULL;
}

bool request_parse(struct session *session, struct request *request, const void *message, size_t size)
{
    struct fuse_in_header *header = &request->header;

    if (size < sizeof *header)
        return false;
    memcpy(header, message, sizeof *header);
    request->body = (const char *)message + sizeof *header;
    request->size = size - sizeof *header;
    request->kind = &kinds[header->opcode < sizeof kinds / sizeof *kinds ? header->opcode : 0]; /* 0 is no operation */
    request->now_s = lease_now_s();
    request->left_s = session->leases.until_s - request->now_s;
    return true;
}

bool request_decide(struct session *session, struct request *request, struct section *replying)
{
    const struct request_kind *kind = request->kind;
    bool is_answered;

    clear_decision(request);
    trace_request(&session->device.trace, request);
    if (kind->is_waited_for)
        asker_heard(&session->askers, request->header.pid);
    shared_heard(request);
    is_answered = kind->unlocked && kind->unlocked(session, request);
    if (is_answered || !kind->cached) {
        if (replying)
            section_enter(replying, 0, 0);
        return is_answered;
    }
    mutex_lock(&session->records.lock);
    request->engine = session->reads.engine;
    is_answered = !session->records.is_hidden && kind->cached(session, request);
    if (replying)
        section_enter(replying, request->header.nodeid, request->reply.entry_node);
    mutex_unlock(&session->records.lock);
    return is_answered;
}

bool request_complete(struct session *session, struct request *request)
{
    struct reply *reply = &request->reply;
    bool is_taken;

    assert_not_held(&session->records.lock);
    if (reply->entry_node && !asker_gets(&session->askers, request, reply->entry_node)) {
        reply->entry.attr_valid = 0;
        reply->entry.attr_valid_nsec = 0;
        if (reply->named_in)
            split_seconds(0, &reply->entry.entry_valid, &reply->entry.entry_valid_nsec);
    }
    gathering_record(request);
    if (reply->is_due)
        send_reply(&session->device, request->header.unique, reply->error, reply->bytes, reply->size);
    gathering_copy(&session->gathering, request);
    blob_put(reply->blob);
    if (request->wake >= 0)
        eventfd_write(request->wake, 1);
    is_taken = !request->wanted.count || in_flight_add(&session->reads.in_flight, request);
    ranges_prefetch(&request->ahead, request->engine);
    return is_taken;
}

bool answer_concurrently(struct session *session, struct request *request)
{
    bool is_answered = request_decide(session, request, NULL);

    return request_complete(session, request) && is_answered;
}

bool answer_for_new_files(struct session *session, struct request *request, bool only_forgets)
{
    handler *answer = request->kind->for_new_files;

    if (!answer || (only_forgets && answer != ignore_forget))
        return false;
    clear_decision(request);
    if (!answer(session, request))
        return false;
    given_buffered(session, request);
    return request_complete(session, request);
}
