#include <Python.h>

#include "create/buffered_bytes.h"

#include <linux/falloc.h>
#include <sys/param.h>

#include "core/reply.h"
#include "core/session.h"
#include "create/changes.h"

/* Declines a handle with O_APPEND: its writes bypass the page cache, so the pages of a mapping would get old. */
bool read_buffered(struct session *session, struct request *request)
{
    struct buffered_file *file = buffered_files_find(&session->creates.files, request->header.nodeid);
    struct fuse_read_in asked;

    if (!file || !request_argument(request, &asked, sizeof asked) || request->left_s <= 0)
        return false;
    if (asked.fh != file->handle || file->closed || file->flags & O_APPEND || reads_directly(&asked))
        return false;
    file->was_read = true;
    if (asked.offset >= file->size)
        return reply_with(request, NULL, 0);
    return reply_with(request, file->data + asked.offset, MIN(asked.size, file->size - asked.offset));
}

static bool may_change(const struct buffered_file *file, uint64_t handle, uint64_t offset, uint64_t size)
{
    return handle == file->handle && buffered_file_may_write(file) && offset <= BUFFERED_BYTES_MAX &&
           size <= BUFFERED_BYTES_MAX;
}

/* A change makes the file count as open again. That must not take back a close which has promised bytes. */
static bool would_undo_close(const struct buffered_file *file)
{
    return file->flushed && !file->flushed_empty && !file->keeps_place;
}

static bool may_write(const struct buffered_file *file, const struct fuse_write_in *asked)
{
    size_t end = asked->offset + asked->size;

    if (!asked->size || !may_change(file, asked->fh, asked->offset, asked->size) || asked->flags & O_DSYNC)
        return false;
    if (buffered_file_run_bytes(file) && (end < file->hole_before || asked->offset > file->size - file->hole_after))
        return false; /* that would be a second run */
    /* Before Linux 6.16, munmap(2) does not wait for the pages. They come in order, so none follows the last. */
    if (asked->write_flags & FUSE_WRITE_CACHE)
        return end == file->size;
    if (would_undo_close(file))
        return false;
    if (file->was_read)
        return false; /* that READ may have put old bytes into the pages of this write: see ChangingFiles.written() */
    return !(asked->flags & O_APPEND) || asked->offset == file->size;
}

static void extend_run(struct buffered_file *file, size_t start, size_t end)
{
    file->hole_before = (uint32_t)(buffered_file_run_bytes(file) ? MIN(file->hole_before, start) : start);
    file->hole_after = (uint32_t)(end < file->size ? MIN(file->hole_after, file->size - end) : 0);
    file->size = MAX(file->size, end);
    buffered_file_touch(file);
}

bool write_buffered(struct session *session, struct request *request)
{
    struct creates *creates = &session->creates;
    struct buffered_file *file = buffered_files_find(&creates->files, request->header.nodeid), changed;
    struct fuse_write_in asked;
    const char *data = request->body + sizeof asked;
    enum new_place place;

    if (!file || !request_argument(request, &asked, sizeof asked) || asked.size != request->size - sizeof asked)
        return false;
    if (!may_write(file, &asked) || !journal_has_room(&creates->journal) ||
        !buffered_files_reserve(&creates->files, file, asked.offset + asked.size))
        return false;
    if (asked.offset > file->size)
        memset(file->data + file->size, 0, asked.offset - file->size);
    changed = *file;
    changed.was_flushed = false;
    extend_run(&changed, asked.offset, asked.offset + asked.size);
    if (asked.flags & O_APPEND) {
        changed.unique = request->header.unique;
        changed.opcode = FUSE_WRITE;
    }
    if (asked.write_flags & FUSE_WRITE_CACHE) { /* this may be a munmap(2), which counts as a close */
        place = file->keeps_place ? CLOSED_PLACE : LAST_PLACE;
        changed.keeps_place = true;
    } else {
        place = file->keeps_place ? SAME_PLACE : NO_PLACE;
    }
    memcpy(file->data + asked.offset, data, asked.size);
    if (!change_file(creates, file, &changed, place))
        return false;
    request->reply.write.size = asked.size;
    return reply_with(request, &request->reply.write, sizeof request->reply.write);
}

static bool reshape(struct session *session, struct buffered_file *file, uint64_t handle, uint64_t size,
                    uint64_t allocated)
{
    struct buffered_file changed;

    if (!may_change(file, handle, 0, size) || would_undo_close(file) ||
        !buffered_files_reserve(&session->creates.files, file, size))
        return false;
    changed = *file;
    changed.was_flushed = false;
    changed.allocated = (uint32_t)allocated;
    buffered_file_resize(&changed, size);
    return change_file(&session->creates, file, &changed, file->keeps_place ? SAME_PLACE : NO_PLACE);
}

bool resize_buffered(struct session *session, struct buffered_file *file, uint64_t handle, uint64_t size)
{
    return reshape(session, file, handle, size, size < file->size ? MIN(size, file->allocated) : file->allocated);
}

/* The room of a buffer is a part of the mount's reservation. */
bool allocate_buffered(struct session *session, struct request *request)
{
    struct buffered_file *file = buffered_files_find(&session->creates.files, request->header.nodeid);
    struct fuse_fallocate_in asked;

    if (!file || !request_argument(request, &asked, sizeof asked) || request->left_s <= 0)
        return false;
    if (asked.mode & ~(uint32_t)FALLOC_FL_KEEP_SIZE || !may_change(file, asked.fh, asked.offset, asked.length))
        return false;
    if (!buffered_files_reserve(&session->creates.files, file, asked.offset + asked.length) ||
        !reshape(session, file, asked.fh, MAX(file->size, asked.mode ? 0 : asked.offset + asked.length),
                 MAX(file->allocated, asked.offset + asked.length)))
        return false;
    notify_attributes(&session->device, file->node);
    return reply_with(request, NULL, 0);
}
