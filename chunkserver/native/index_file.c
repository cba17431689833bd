#define _GNU_SOURCE
#include "index_file.h"

#include <endian.h>
#include <string.h>
#include <sys/param.h>
#include <unistd.h>

#define MAGIC 0xbeefc0de
#define VERSION 1
#define PAGE_BYTES_MIN 512
#define PAGE_BYTES_MAX 32768
#define DEPTH_MAX 16
#define TRIES_MAX 8
#define NO_PAGE UINT64_MAX
#define TABLE "chunks"

enum { BRANCH = 1, LEAF = 2 };

struct page {
    uint64_t number;
    uint16_t unused, flags, offsets_end, nodes_start;
    uint16_t offsets[PAGE_BYTES_MAX / 2];
};

/* The key follows, and in a leaf the value. */
struct __attribute__((packed)) node {
    uint32_t low;  /* leaf: the value's size; branch: the low bits of the child's number */
    uint16_t high; /* leaf: flags */
    uint16_t key_bytes;
    unsigned char key[];
};

static bool read_page(const struct index_view *view, uint64_t number, void *buffer, size_t size)
{
    return pread(view->fd, buffer, size, (off_t)(number * view->meta.free_pages.page_bytes)) == (ssize_t)size;
}

/* NULL: it does not lie within the page, with its key and ``value_bytes`` more. */
static const struct node *node_at(const struct page *page, size_t page_bytes, size_t at, size_t value_bytes)
{
    size_t end = page->offsets[at] + sizeof(struct node) + value_bytes;
    const struct node *node = end <= page_bytes ? (const void *)((const char *)page + page->offsets[at]) : NULL;

    return node && end + node->key_bytes <= page_bytes ? node : NULL;
}

static int compare(const struct node *node, const void *key, size_t key_bytes)
{
    int order = memcmp(node->key, key, MIN(node->key_bytes, key_bytes));

    return order ? order : node->key_bytes - (int)key_bytes;
}

/* The last node whose key is at most ``key``, or else the first, which in a branch has no key. NULL: the page is damaged. */
static const struct node *search(const struct page *page, size_t page_bytes, const void *key, size_t key_bytes, size_t value_bytes)
{
    size_t low = 0, high = (page->offsets_end - offsetof(struct page, offsets)) / sizeof *page->offsets;

    if (page->offsets_end < offsetof(struct page, offsets[1]) || page->offsets_end > page_bytes)
        return NULL;
    while (high - low > 1) {
        size_t middle = (low + high) / 2;
        const struct node *node = node_at(page, page_bytes, middle, 0);

        if (!node)
            return NULL;
        if (compare(node, key, key_bytes) <= 0)
            low = middle;
        else
            high = middle;
    }
    return node_at(page, page_bytes, low, page->flags == LEAF ? value_bytes : 0);
}

static enum lookup find(const struct index_view *view, uint64_t number, const void *key, size_t key_bytes, void *value,
                        size_t value_bytes)
{
    size_t page_bytes = view->meta.free_pages.page_bytes;
    const struct node *node;
    struct page page;

    if (number == NO_PAGE)
        return ABSENT;
    for (int depth = 0;; depth++, number = node->low | (uint64_t)node->high << 32) {
        if (depth == DEPTH_MAX || !read_page(view, number, &page, page_bytes) || page.number != number ||
            !(node = search(&page, page_bytes, key, key_bytes, value_bytes)))
            return UNKNOWN;
        if (page.flags != BRANCH)
            break;
    }
    if (page.flags != LEAF || node->low != value_bytes)
        return UNKNOWN;
    memcpy(value, node->key + node->key_bytes, value_bytes);
    return compare(node, key, key_bytes) ? ABSENT : FOUND;
}

/* With another byte order or word size, LMDB's files differ, and so would the rows. */
static bool is_known(const struct lmdb_meta *meta)
{
    return BYTE_ORDER == LITTLE_ENDIAN && sizeof(size_t) == 8 && meta->magic == MAGIC && meta->version == VERSION &&
           meta->free_pages.page_bytes >= PAGE_BYTES_MIN && meta->free_pages.page_bytes <= PAGE_BYTES_MAX;
}

static bool take_snapshot(struct index_view *view)
{
    struct lmdb_meta other;

    if (!read_page(view, 0, &view->meta, sizeof view->meta) || !is_known(&view->meta) ||
        !read_page(view, 1, &other, sizeof other) || !is_known(&other))
        return false;
    if (other.commit > view->meta.commit)
        view->meta = other;
    return find(view, view->meta.tables.root, TABLE, strlen(TABLE), &view->chunks, sizeof view->chunks) == FOUND;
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
        view->has_snapshot = read_page(view, view->meta.commit % 2, &after, sizeof after) && !memcmp(&after, &view->meta, sizeof after);
        if (view->has_snapshot)
            return result;
    }
    return UNKNOWN;
}
