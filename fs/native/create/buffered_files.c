#include "create/buffered_files.h"

#include <fcntl.h>
#include <stdlib.h>
#include <string.h>
#include <sys/eventfd.h>
#include <sys/param.h>
#include <sys/stat.h>
#include <time.h>

bool buffered_files_has_room(const struct buffered_files *files, uint64_t node)
{
    return !files->slots[BUFFERED_SLOT(node)] && files->bytes < files->limit_bytes;
}

bool buffered_files_are_crowded(const struct buffered_files *files)
{
    return files->bytes >= files->limit_bytes / 4 * 3;
}

struct buffered_file *buffered_files_add(struct buffered_files *files, uint64_t node, const char *name, size_t length)
{
    struct buffered_file *file = calloc(1, sizeof *file);

    if (!file)
        return NULL;
    file->node = node;
    file->length = length;
    memcpy(file->name, name, length);
    files->slots[BUFFERED_SLOT(node)] = file;
    files->count++;
    TAILQ_INSERT_TAIL(&files->open, file, link);
    return file;
}

struct buffered_file *buffered_files_find(const struct buffered_files *files, uint64_t node)
{
    struct buffered_file *file = files->count ? files->slots[BUFFERED_SLOT(node)] : NULL;

    return file && file->node == node ? file : NULL;
}

bool buffered_files_reserve(struct buffered_files *files, struct buffered_file *file, size_t size)
{
    size_t room = MIN(MAX(size, 2 * file->room), BUFFERED_BYTES_MAX); /* most files get a single write */
    char *grown;

    if (size <= file->room)
        return true;
    if (size > room || files->bytes + room > files->limit_bytes + file->room || !(grown = realloc(file->data, room)))
        return false;
    file->data = grown;
    files->bytes += room - file->room;
    file->room = room;
    return true;
}

void buffered_files_reopen(struct buffered_files *files, struct buffered_file *file)
{
    if (!file->flushed)
        return;
    file->flushed = false;
    TAILQ_REMOVE(&files->closed, file, link);
    TAILQ_INSERT_TAIL(&files->open, file, link);
}

void buffered_files_flush(struct buffered_files *files, struct buffered_file *file)
{
    if (files->wake >= 0 && !eventfd_write(files->wake, 1))
        files->wake = -1;
    file->flushed_empty = !file->size;
    if (file->flushed)
        return;
    file->flushed = true;
    TAILQ_REMOVE(&files->open, file, link);
    TAILQ_INSERT_TAIL(&files->closed, file, link);
}

bool buffered_files_is_passed(const struct buffered_file *file)
{
    return file->flushed && TAILQ_NEXT(file, link);
}

bool buffered_file_may_write(const struct buffered_file *file)
{
    return !file->closed && (file->flags & O_ACCMODE) != O_RDONLY &&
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

void buffered_files_remove(struct buffered_files *files, struct buffered_file *file)
{
    TAILQ_REMOVE(file->flushed ? &files->closed : &files->open, file, link);
    files->slots[BUFFERED_SLOT(file->node)] = NULL;
    files->count--;
    files->bytes -= file->room;
    free(file->data);
    free(file);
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
