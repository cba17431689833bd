#include "transport/native/lmdb_file.h"

#include <endian.h>
#include <string.h>
#include <sys/param.h>
#include <unistd.h>

#define MAGIC 0xbeefc0de
#define VERSION 1
#define PAGE_BYTES_MIN 512
#define DEPTH_MAX 16
#define NO_PAGE UINT64_MAX

enum {
    BRANCH = 1,
    LEAF = 2,
    OWN_PAGES = 1
};

struct page {
    uint64_t number;
    uint16_t unused, flags, offsets_end, nodes_start;
    uint16_t offsets[];
};

/* The key follows, and in a leaf the value. */
struct __attribute__((packed)) node {
    uint32_t low; /* leaf: the value's size; branch: the low bits of the child's number */
    uint16_t high; /* leaf: flags */
    uint16_t key_bytes;
    unsigned char key[];
};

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

static size_t nodes_of(const struct page *page)
{
    return (page->offsets_end - sizeof *page) / sizeof *page->offsets;
}

/* NULL: it is damaged. Each level of the tree has slots of its own, so that a scan keeps its branches. */
static const struct page *load(struct lmdb_cursor *cursor, uint64_t number, int depth)
{
    size_t size = cursor->page_bytes;
    struct page *page = (void *)(cursor->pages + (number * 8 + depth) % cursor->slots * (size / sizeof *cursor->pages));

    if (!number || (page->number != number && pread(cursor->fd, page, size, (off_t)(number * size)) != (ssize_t)size))
        return NULL;
    return page->number == number && page->offsets_end >= sizeof *page + 2 && page->offsets_end <= size ? page : NULL;
}

static bool take_row(struct lmdb_cursor *cursor)
{
    const struct node *node = node_at(cursor->leaf, cursor->page_bytes, cursor->at, 0);

    cursor->value_bytes = !node || node->high & OWN_PAGES ? 0 : node->low;
    if (cursor->leaf->flags != LEAF || !node_at(cursor->leaf, cursor->page_bytes, cursor->at, cursor->value_bytes))
        return false;
    cursor->key = node->key, cursor->key_bytes = node->key_bytes, cursor->value = node->key + node->key_bytes,
    cursor->own_page = 0;
    if (node->high & OWN_PAGES && node_at(cursor->leaf, cursor->page_bytes, cursor->at, sizeof cursor->own_page))
        memcpy(&cursor->own_page, cursor->value, sizeof cursor->own_page);
    return true;
}

/* In each page it takes the last node whose key is at most ``key``, or else the first, which in a branch has no key. */
enum lookup lmdb_seek(struct lmdb_cursor *cursor, const void *key, size_t key_bytes)
{
    uint64_t number = cursor->root;

    cursor->next_bytes = 0;
    for (int depth = 0; depth < DEPTH_MAX && (cursor->leaf = load(cursor, number, depth)); depth++) {
        const struct node *node, *above = NULL;
        size_t low = 0, high = nodes_of(cursor->leaf);

        while ((node = node_at(cursor->leaf, cursor->page_bytes, cursor->at = (low + high) / 2, 0)) && high - low > 1)
            if (compare(node, key, key_bytes) <= 0)
                low = cursor->at;
            else
                high = cursor->at, above = node;
        if (!node || (above && above->key_bytes > sizeof cursor->next))
            return UNKNOWN;
        if (cursor->leaf->flags != BRANCH)
            return !take_row(cursor) ? UNKNOWN : compare(node, key, key_bytes) ? ABSENT : FOUND;
        if (above)
            memcpy(cursor->next, above->key, cursor->next_bytes = above->key_bytes);
        number = node->low | (uint64_t)node->high << 32;
    }
    return cursor->root == NO_PAGE ? ABSENT : UNKNOWN;
}

enum lookup lmdb_next(struct lmdb_cursor *cursor)
{
    unsigned char key[sizeof cursor->next];

    if (cursor->leaf && ++cursor->at < nodes_of(cursor->leaf))
        return take_row(cursor) ? FOUND : UNKNOWN;
    if (!cursor->next_bytes)
        return ABSENT;
    return lmdb_seek(cursor, memcpy(key, cursor->next, sizeof key), cursor->next_bytes) == UNKNOWN || cursor->at
               ? UNKNOWN
               : FOUND;
}

/* With another byte order or word size, LMDB's files differ, and so would the rows. */
static bool is_known(const struct lmdb_meta *meta)
{
    return BYTE_ORDER == LITTLE_ENDIAN && sizeof(size_t) == 8 && meta->magic == MAGIC && meta->version == VERSION &&
           meta->free_pages.page_bytes >= PAGE_BYTES_MIN && meta->free_pages.page_bytes <= LMDB_PAGE_BYTES_MAX &&
           meta->free_pages.page_bytes % PAGE_BYTES_MIN == 0;
}

bool lmdb_read_meta(int fd, struct lmdb_meta *meta)
{
    struct lmdb_meta other;

    if (pread(fd, meta, sizeof *meta, 0) != sizeof *meta || !is_known(meta) ||
        pread(fd, &other, sizeof other, meta->free_pages.page_bytes) != sizeof other || !is_known(&other))
        return false;
    if (other.commit > meta->commit)
        *meta = other;
    return true;
}
