/*
 * Reads and writes the files of the node's cache (chunkserver/client/node_cache.py), without the engine's lock.
 *
 * A file's name determines its bytes, and every reader verifies them. So a file is written in place and never synced:
 * two writers write the same, and what a crash leaves is a miss, after which it is written again.
 */
#include "engine.h"

#include <errno.h>
#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <time.h>
#include <unistd.h>

#include "transport/native/page_cache.h"

#define NAME_BYTES 96 /* of a file below the cache's directory */

/* The rule is that of part_bytes() in Python. */
struct place node_cache_place(const struct range *of, size_t offset)
{
    bool is_large_fragment = of->fragment && of->chunk_bytes > CACHE_PART_BYTES / 2;
    size_t share = round_up(of->chunk_bytes, CACHE_FRAGMENT_PARTS * BLOCK_BYTES) / CACHE_FRAGMENT_PARTS;
    size_t each = is_large_fragment ? share : CACHE_PART_BYTES;
    size_t start = offset / each * each, stop = smaller(start + each, of->chunk_bytes);

    return (struct place){start, stop, offset - start, smaller(stop, of->offset + of->length) - offset};
}

static void name_file(char *name, const struct range *of, const struct place *at)
{
    name += sprintf(name, "chunks/%02x/%016llx-", of->hash[0], (unsigned long long)of->chunk);
    for (size_t i = 0; i < CHUNK_HASH_BYTES; i++) {
        *name++ = "0123456789abcdef"[of->hash[i] >> 4];
        *name++ = "0123456789abcdef"[of->hash[i] & 15];
    }
    *name = 0;
    if (at->stop - at->start < of->chunk_bytes)
        sprintf(name, "-%zx-%zx", at->start, at->stop);
}

/* --- reading ------------------------------------------------------------------------------------------------------ */

/* Reads with O_DIRECT. False also if the page cache has the bytes, as after a fill, or the filesystem cannot read past
 * it. */
static bool read_directly(int fd, const struct place *at, char *buffer)
{
    if (page_cache_has(fd, at->offset, at->length / PAGE_BYTES * PAGE_BYTES) || fcntl(fd, F_SETFL, O_DIRECT))
        return false;
    if (pread(fd, buffer, round_up(at->length, PAGE_BYTES), (off_t)at->offset) >= (ssize_t)at->length)
        return true;
    fcntl(fd, F_SETFL, 0);
    return false;
}

/* A file of another user could be forged. */
static bool read_verified(const char *path, const struct range *of, const struct place *at, bool is_direct,
                          char *buffer)
{
    size_t hashes_bytes = checksum_hashes_bytes(of->chunk_bytes);
    int fd = open(path, O_RDONLY | O_CLOEXEC | O_NOFOLLOW | O_NONBLOCK);
    unsigned char hashes[HASHES_BYTES_MAX];
    struct stat found;
    bool is_read;

    if (fd < 0)
        return false;
    is_read = !fstat(fd, &found) && found.st_uid == geteuid() &&
              pread(fd, hashes, hashes_bytes, (off_t)(at->stop - at->start)) == (ssize_t)hashes_bytes &&
              checksum_hashes_fit(hashes, hashes_bytes, of->hash) &&
              ((is_direct && read_directly(fd, at, buffer)) ||
               pread(fd, buffer, at->length, (off_t)at->offset) == (ssize_t)at->length) &&
              checksum_blocks_fit(buffer, at->length, hashes + checksum_hashes_bytes(at->start + at->offset));
    if (is_read && llabs(time(NULL) - found.st_mtime) > TOUCH_S)
        futimens(fd, NULL);
    close(fd);
    return is_read;
}

char *node_cache_read(struct engine *engine, const char *directory, const struct range *at, bool is_direct)
{
    char *buffer = buffer_take(&engine->buffers, at->length);
    char path[NODE_CACHE_DIRECTORY_BYTES + NAME_BYTES];
    char *name = path + sprintf(path, "%s/", directory);
    bool is_read = buffer;

    for (size_t done = 0; is_read && done < at->length;) {
        struct place place = node_cache_place(at, at->offset + done);

        name_file(name, at, &place);
        is_read = read_verified(path, at, &place, is_direct, buffer + done);
        done += place.length;
    }
    if (is_read)
        return buffer;
    buffer_return(&engine->buffers, buffer, at->length);
    return NULL;
}

/* --- writing ------------------------------------------------------------------------------------------------------ */

/* Returns the descriptor, or -1 with errno. The rule is that of CachePaths.is_private() in Python. */
static int open_private(const char *directory)
{
    int fd = open(directory, O_PATH | O_DIRECTORY | O_NOFOLLOW | O_CLOEXEC);
    struct stat found;

    if (fd < 0 || (!fstat(fd, &found) && found.st_uid == geteuid() && !(found.st_mode & 077)))
        return fd;
    close(fd);
    errno = EPERM;
    return -1;
}

/* Creates the file, and its folders if they are missing. Returns the descriptor, or -1 with errno. */
static int open_file(int top, char *name)
{
    const int flags = O_WRONLY | O_CREAT | O_CLOEXEC | O_NOFOLLOW | O_NONBLOCK;
    int fd = openat(top, name, flags, 0600);

    if (fd >= 0 || errno != ENOENT)
        return fd;
    for (char *slash = name; (slash = strchr(slash, '/')); *slash++ = '/') {
        *slash = 0;
        if (mkdirat(top, name, 0700) && errno != EEXIST)
            return -1;
    }
    return openat(top, name, flags, 0600);
}

/* Returns 0 or an errno. A short write is continued, because only the next one says why it was short. */
static int write_all(int fd, struct iovec *pieces, size_t count)
{
    while (count) {
        ssize_t done = writev(fd, pieces, (int)count);

        if (done <= 0)
            return done ? errno : EIO;
        for (; count && (size_t)done >= pieces->iov_len; count--)
            done -= (ssize_t)pieces++->iov_len;
        if (count)
            *pieces = (struct iovec){(char *)pieces->iov_base + done, pieces->iov_len - (size_t)done};
    }
    return 0;
}

int node_cache_write(const char *directory, const struct range *part, struct iovec *pieces, size_t count,
                     size_t *old_bytes)
{
    struct place place = node_cache_place(part, part->offset);
    int top = open_private(directory), fd, failure;
    char name[NAME_BYTES];
    struct stat found;

    if (top < 0)
        return errno;
    name_file(name, part, &place);
    fd = open_file(top, name);
    if (fd < 0 || fstat(fd, &found)) {
        failure = errno;
    } else {
        *old_bytes = round_up((size_t)found.st_size, PAGE_BYTES);
        if ((failure = write_all(fd, pieces, count)))
            unlinkat(top, name, 0);
    }
    if (fd >= 0)
        close(fd);
    close(top);
    return failure;
}
