#include "tree.h"

#include <endian.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/param.h>
#include <xxhash.h>

enum {
    PAGE_BRANCH = 1,
    PAGE_LEAF = 2,
    NODE_OVERFLOWS = 1
};

/* The offsets of its nodes follow, in the order of their keys, up to ``lower``. */
struct page_head {
    uint64_t number;
    uint16_t pad, flags, lower, upper;
};

/* The key follows, and in a leaf the value, or the number of the first of its own pages. */
struct node_head {
    uint32_t number; /* in a leaf: the size of the value. In a branch: the child page, with ``flags`` above it */
    uint16_t flags, key_bytes;
};

struct node {
    struct node_head head;
    struct span key;
    size_t room; /* in the page, behind the key */
};

static bool fail(struct tree *tree)
{
    tree->failed = true;
    return false;
}

static int compare(struct span one, struct span other)
{
    int order = memcmp(one.at, other.at, MIN(one.size, other.size));

    return order ? order : (one.size > other.size) - (one.size < other.size);
}

static bool node_at(struct tree *tree, const unsigned char *page, size_t at, struct node *node)
{
    uint16_t offset;

    memcpy(&offset, page + sizeof(struct page_head) + at * sizeof offset, sizeof offset);
    size_t key_at = offset + sizeof node->head;

    if (key_at > tree->page_bytes)
        return fail(tree);
    memcpy(&node->head, page + offset, sizeof node->head);
    node->key = (struct span){page + key_at, node->head.key_bytes};
    if (node->key.size > KEY_BYTES_MAX || key_at + node->key.size > tree->page_bytes)
        return fail(tree);
    node->room = tree->page_bytes - key_at - node->key.size;
    return true;
}

/* Values that were written at the same time usually lie together. */
static void read_around(const struct tree *tree, uint64_t offset)
{
    uint64_t *ends = tree->ahead->ends, first = offset / STORE_WINDOW_BYTES, size = tree->pages * tree->page_bytes;
    bool is_sequential = first && ends[(first - 1) % WINDOWS_KEPT] == first;

    for (uint64_t window = first; window < first + (is_sequential ? STORE_SEQUENTIAL_WINDOWS : 1); window++) {
        uint64_t start = window * STORE_WINDOW_BYTES;

        if (start < size && ends[window % WINDOWS_KEPT] != window + 1) {
            ends[window % WINDOWS_KEPT] = window + 1;
            madvise((void *)(tree->map + start), MIN(STORE_WINDOW_BYTES, size - start), MADV_WILLNEED);
        }
    }
}

static bool value_of(struct tree *tree, const struct node *node, struct span *value)
{
    uint64_t page;

    *value = (struct span){node->key.at + node->key.size, node->head.number};
    if (!node->head.flags && tree->ahead)
        read_around(tree, (uint64_t)(node->key.at - tree->map));
    if (!node->head.flags)
        return value->size <= node->room || fail(tree);
    if (node->head.flags != NODE_OVERFLOWS || node->room < sizeof page)
        return fail(tree);
    memcpy(&page, value->at, sizeof page);
    if (page >= tree->pages || sizeof(struct page_head) + value->size > (tree->pages - page) * tree->page_bytes)
        return fail(tree);
    if (tree->ahead)
        read_around(tree, page * tree->page_bytes);
    value->at = tree->map + page * tree->page_bytes + sizeof(struct page_head);
    return true;
}

/* --- cursors --- */

static bool enter(struct cursor *cursor, uint64_t number)
{
    struct tree *tree = cursor->tree;
    struct page_head head;

    if (tree->failed || number >= tree->pages || cursor->depth == TREE_DEPTH_MAX)
        return fail(tree);
    const unsigned char *page = tree->map + number * tree->page_bytes;

    memcpy(&head, page, sizeof head);
    if (head.number != number || !(head.flags & (PAGE_BRANCH | PAGE_LEAF)) || head.lower > tree->page_bytes ||
        head.lower < sizeof head + sizeof(uint16_t))
        return fail(tree);
    cursor->levels[cursor->depth++] =
        (struct level){page, 0, (head.lower - sizeof head) / sizeof(uint16_t), head.flags & PAGE_LEAF};
    return true;
}

static uint64_t child_of(const struct node *node)
{
    return node->head.number | (uint64_t)node->head.flags << 32;
}

/* Goes to the node below which the key belongs; in a leaf, to the first that is not below it. */
static bool search(struct tree *tree, struct level *level, struct span key, struct node *node)
{
    unsigned low = !level->is_leaf, high = level->count; /* the first node of a branch has no key */

    while (low < high) {
        unsigned middle = (low + high) / 2;

        if (!node_at(tree, level->page, middle, node))
            return false;
        int order = compare(node->key, key);

        if (order < 0 || (!order && !level->is_leaf))
            low = middle + 1;
        else
            high = middle;
    }
    level->at = level->is_leaf ? low : low - 1;
    return level->at < level->count && node_at(tree, level->page, level->at, node);
}

/* Only the key itself counts, so a damaged neighbour cannot hide a row of another leaf. */
static bool finds_in_leaf(struct cursor *cursor, struct span key)
{
    struct level *level = cursor->depth ? &cursor->levels[cursor->depth - 1] : NULL;
    struct node node;

    return level && level->is_leaf && search(cursor->tree, level, key, &node) && !compare(node.key, key);
}

void cursor_seek(struct cursor *cursor, struct tree *tree, struct span first)
{
    struct node node;

    cursor->tree = tree;
    if (finds_in_leaf(cursor, first))
        return;
    cursor->depth = 0;
    for (uint64_t page = tree->root; enter(cursor, page); page = child_of(&node)) {
        struct level *level = &cursor->levels[cursor->depth - 1];

        if (!search(tree, level, first, &node) || level->is_leaf)
            return;
    }
}

/* The node of the cursor's row. From the end of a leaf it goes on to the next. */
static bool current(struct cursor *cursor, struct node *node)
{
    while (cursor->depth && !cursor->tree->failed) {
        struct level *level = &cursor->levels[cursor->depth - 1];

        if (level->at == level->count) {
            if (--cursor->depth)
                level[-1].at++;
        } else if (node_at(cursor->tree, level->page, level->at, node)) {
            if (level->is_leaf)
                return true;
            enter(cursor, child_of(node));
        }
    }
    return false;
}

/* --- rows --- */

static bool find(struct cursor *cursor, struct tree *tree, struct span key, struct node *node)
{
    cursor_seek(cursor, tree, key);
    return current(cursor, node) && !compare(node->key, key);
}

static bool find_piece(struct tree *tree, struct span key, unsigned number, struct span *piece)
{
    unsigned char place[1 + KEY_BYTES_MAX + 1];
    struct cursor cursor = {0};
    struct node node;

    place[0] = (unsigned char)STORE_PIECES[0];
    memcpy(place + 1, key.at, key.size);
    place[1 + key.size] = number;
    return find(&cursor, tree, (struct span){place, key.size + 2}, &node) && value_of(tree, &node, piece);
}

static bool read_row(struct tree *tree, const struct node *node, struct row *row)
{
    size_t size = node->key.size;
    struct span piece;
    uint64_t seal;

    if (!value_of(tree, node, &piece) || piece.size < sizeof seal)
        return fail(tree);
    memcpy(&seal, piece.at, sizeof seal);
    memcpy(row->bytes, node->key.at, size);
    row->key = (struct span){row->bytes, size};
    for (size_t number = 1, skipped = sizeof seal;; number++, skipped = 0) {
        if (piece.size - skipped > sizeof row->bytes - size)
            return fail(tree);
        memcpy(row->bytes + size, piece.at + skipped, piece.size - skipped);
        size += piece.size - skipped;
        if (piece.size != STORE_PIECE_BYTES || !find_piece(tree, row->key, number, &piece))
            break;
    }
    row->value = (struct span){row->bytes + row->key.size, size - row->key.size};
    return XXH3_64bits_withSeed(row->bytes, size, row->key.size) == be64toh(seal) || fail(tree);
}

bool cursor_get(struct cursor *cursor, struct tree *tree, struct span key, struct row *row)
{
    struct node node;

    return find(cursor, tree, key, &node) && read_row(tree, &node, row);
}

bool cursor_take(struct cursor *cursor, struct span end, struct row *row)
{
    struct node node;

    if (!current(cursor, &node))
        return false;
    cursor->levels[cursor->depth - 1].at++;
    if (compare(node.key, end) < 0)
        return read_row(cursor->tree, &node, row);
    /* If the next row is inside the range again, one of the two keys is damaged. */
    if (current(cursor, &node) && compare(node.key, end) < 0)
        fail(cursor->tree);
    return false;
}
