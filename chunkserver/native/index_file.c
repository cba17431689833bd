#include "index_file.h"

#include <endian.h>
#include <string.h>
#include <unistd.h>

#define TRIES_MAX 8
#define TABLE "chunks"

static enum lookup find(const struct index_view *view, uint64_t root, const void *key, size_t key_bytes, void *value,
                        size_t value_bytes)
{
    uint64_t page[LMDB_PAGE_BYTES_MAX / sizeof(uint64_t)];
    struct lmdb_cursor cursor = {
        .fd = view->fd, .page_bytes = view->meta.free_pages.page_bytes, .root = root, .slots = 1, .pages = page};
    enum lookup result;

    page[0] = 0;
    if ((result = lmdb_seek(&cursor, key, key_bytes)) == UNKNOWN || (cursor.key && cursor.value_bytes != value_bytes))
        return UNKNOWN;
    if (result == FOUND)
        memcpy(value, cursor.value, value_bytes);
    return result;
}

static bool take_snapshot(struct index_view *view)
{
    return lmdb_read_meta(view->fd, &view->meta) &&
           find(view, view->meta.tables.root, TABLE, strlen(TABLE), &view->chunks, sizeof view->chunks) == FOUND;
}

enum lookup index_find(struct index_view *view, uint64_t chunk, struct row *row)
{
    uint64_t key = htobe64(chunk);

    for (int tries = 0; tries < TRIES_MAX; tries++) {
        struct lmdb_meta after;
        enum lookup result;

        if (!view->has_snapshot && !take_snapshot(view))
            continue;
        result = find(view, view->chunks.root, &key, sizeof key, row, sizeof *row);
        view->has_snapshot = pread(view->fd, &after, sizeof after,
                                   view->meta.commit % 2 * view->meta.free_pages.page_bytes) == sizeof after &&
                             !memcmp(&after, &view->meta, sizeof after);
        if (view->has_snapshot)
            return result;
    }
    return UNKNOWN;
}
