#include "create/buffered_files.h"

#include <fcntl.h>
#include <stdlib.h>
#include <string.h>
#include <sys/param.h>
#include <sys/stat.h>
#include <time.h>

bool buffered_files_has_room(const struct buffered_files *files, uint64_t node)
{
    return !files->slots[node % BUFFERED_SLOTS] && files->bytes < files->limit_bytes &&
           files->count < files->limit_count;
}

bool buffered_files_are_crowded(const struct buffered_files *files)
{
    return files->bytes >= files->limit_bytes / 4 * 3 || files->count >= files->limit_count / 4 * 3;
}

struct buffered_file *buffered_files_add(struct buffered_files *files, uint64_t node, const char *name, size_t length)
{
    struct buffered_file *file = calloc(1, sizeof *file);

    if (!file || !blocks_take(&files->blocks, &file->block)) {
        free(file);
        return NULL;
    }
    file->data = blocks_at(&files->blocks, file->block);
    file->node = node;
    file->length = length;
    memcpy(file->name, name, length);
    files->slots[node % BUFFERED_SLOTS] = file;
    files->count++;
    file->list = OPEN_FILES;
    TAILQ_INSERT_TAIL(&files->lists[OPEN_FILES], file, link);
    return file;
}

struct buffered_file *buffered_files_find(const struct buffered_files *files, uint64_t node)
{
    struct buffered_file *file = files->count ? files->slots[node % BUFFERED_SLOTS] : NULL;

    return file && file->node == node ? file : NULL;
}

bool buffered_files_reserve(struct buffered_files *files, struct buffered_file *file, size_t size)
{
    if (size <= file->room)
        return true;
    if (size > BUFFERED_BYTES_MAX || files->bytes + size > files->limit_bytes + file->room)
        return false;
    blocks_use(&files->blocks, file->block, size);
    files->bytes += size - file->room;
    file->room = size;
    return true;
}

void buffered_files_move(struct buffered_files *files, struct buffered_file *file, enum buffered_lists list)
{
    TAILQ_REMOVE(&files->lists[file->list], file, link);
    TAILQ_INSERT_TAIL(&files->lists[list], file, link);
    file->list = list;
}

static bool is_fixed(const struct buffered_file *file)
{
    return file->list == QUEUED_FILES || file->version;
}

bool buffered_files_is_passed(const struct buffered_file *file)
{
    return file->flushed && (is_fixed(file) || TAILQ_NEXT(file, link));
}

bool buffered_file_may_write(const struct buffered_file *file)
{
    return !file->closed && (file->flags & O_ACCMODE) != O_RDONLY && !is_fixed(file) &&
           !(file->keeps_place && buffered_files_is_passed(file));
}

void buffered_file_touch(struct buffered_file *file)
{
    file->written_ns = present_ns();
    file->set &= ~(uint32_t)FATTR_MTIME;
}

void buffered_file_resize(struct buffered_file *file, size_t size)
{
    size_t end = MIN(file->size - file->hole_after, size);

    if (size > file->size)
        memset(file->data + file->size, 0, size - file->size);
    if (end <= file->hole_before)
        end = file->hole_before = 0;
    file->hole_after = (uint32_t)(size - end);
    file->size = size;
    buffered_file_touch(file);
}

void buffered_files_end(struct buffered_files *files, struct buffered_file *file)
{
    files->slots[file->node % BUFFERED_SLOTS] = NULL;
    files->count--;
    files->earlier -= file->version;
    files->bytes -= file->room;
    for (; file; file = file->earlier)
        buffered_files_move(files, file, ENDED_FILES);
}

void buffered_files_free_ended(struct buffered_files *files)
{
    for (struct buffered_file *file = TAILQ_FIRST(&files->lists[ENDED_FILES]), *next; file; file = next) {
        next = TAILQ_NEXT(file, link);
        if (!file->is_earlier)
            blocks_give(&files->blocks, file->block, files->limit_bytes);
        free(file);
    }
    TAILQ_INIT(&files->lists[ENDED_FILES]);
}

/* --- attributes --------------------------------------------------------------------------------------------------- */

static void set_time(int64_t time_ns, uint64_t *seconds, uint32_t *nanoseconds)
{
    int64_t rest = (time_ns % NS + NS) % NS;

    *seconds = (uint64_t)((time_ns - rest) / NS);
    *nanoseconds = (uint32_t)rest;
}

int64_t buffered_file_atime_ns(const struct buffered_file *file)
{
    return file->set & FATTR_ATIME ? file->set_atime_ns : file->made_ns;
}

int64_t buffered_file_mtime_ns(const struct buffered_file *file)
{
    return file->set & FATTR_MTIME ? file->set_mtime_ns : MAX(file->made_ns, file->written_ns);
}

int64_t buffered_file_ctime_ns(const struct buffered_file *file)
{
    return MAX(file->changed_ns, MAX(file->made_ns, file->written_ns));
}

void buffered_file_describe(const struct buffered_file *file, struct fuse_attr *attr)
{
    attr->ino = file->node;
    attr->size = file->size;
    /* A mapping may have filled a hole, and `tar --sparse` does not read a file without blocks. */
    attr->blocks = MAX(howmany(buffered_file_run_bytes(file), S_BLKSIZE), (size_t)(file->size && file->was_read));
    set_time(buffered_file_atime_ns(file), &attr->atime, &attr->atimensec);
    set_time(buffered_file_mtime_ns(file), &attr->mtime, &attr->mtimensec);
    set_time(buffered_file_ctime_ns(file), &attr->ctime, &attr->ctimensec);
    attr->mode = S_IFREG | (file->set & FATTR_MODE ? file->set_mode : file->first_mode);
    attr->nlink = 1;
    attr->uid = file->set & FATTR_UID ? file->set_uid : file->first_uid;
    attr->gid = file->set & FATTR_GID ? file->set_gid : file->first_gid;
    attr->blksize = BLOCK_SIZE_BYTES;
}
