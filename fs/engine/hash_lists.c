/*
 * The verified block hashes of chunks that are read in parts. A list can only be verified whole, and has up to 8 KiB,
 * so it is fetched once and not with each read. It is found by its own hash, and so is never stale.
 */
#include "engine.h"

#include <stdlib.h>
#include <string.h>

#define CACHE_SHARE 16 /* with the default cache, the lists of more than 100 GiB */
#define BYTES_MIN (1u << 20)

struct hash_list {
    LIST_ENTRY(hash_list) in_bucket;
    TAILQ_ENTRY(hash_list) in_order;
    size_t size;
    unsigned char chunk_hash[CHUNK_HASH_BYTES];
    unsigned char hashes[];
};

static struct hash_bucket *bucket_of(struct hash_lists *lists, const struct range *of)
{
    return &lists->buckets[(of->hash[0] << 8 | of->hash[1]) % HASH_BUCKETS];
}

static struct hash_list *find(struct hash_lists *lists, const struct range *of)
{
    struct hash_list *list;

    LIST_FOREACH (list, bucket_of(lists, of), in_bucket)
        if (list->size == checksum_hashes_bytes(of->chunk_bytes) &&
            !memcmp(list->chunk_hash, of->hash, CHUNK_HASH_BYTES))
            break;
    return list;
}

bool hash_lists_get(struct engine *engine, const struct range *of, unsigned char *hashes)
{
    struct hash_lists *lists = &engine->hash_lists;
    struct hash_list *list = find(lists, of);

    assert_held(&engine->lock);
    assert(!(of->offset % BLOCK_BYTES) && of->length <= RUN_BYTES_MAX);
    if (!list)
        return false;
    TAILQ_REMOVE(&lists->order, list, in_order);
    TAILQ_INSERT_TAIL(&lists->order, list, in_order);
    memcpy(hashes, list->hashes + checksum_hashes_bytes(of->offset), checksum_hashes_bytes(of->length));
    return true;
}

bool hash_lists_get_all(struct engine *engine, const struct range *of, unsigned char *hashes)
{
    const struct hash_list *list = find(&engine->hash_lists, of);

    assert_held(&engine->lock);
    if (list)
        memcpy(hashes, list->hashes, list->size);
    return list != NULL;
}

void hash_lists_shrink(struct hash_lists *lists, size_t bytes_max)
{
    for (struct hash_list *list = TAILQ_FIRST(&lists->order), *next; list && lists->bytes > bytes_max; list = next) {
        next = TAILQ_NEXT(list, in_order);
        TAILQ_REMOVE(&lists->order, list, in_order);
        LIST_REMOVE(list, in_bucket);
        lists->bytes -= sizeof *list + list->size;
        free(list);
    }
}

/* The node's cache may keep in parts what was fetched whole, and each of its files has the list. */
static bool is_needed_again(const struct engine *engine, const struct range *of)
{
    if (of->length < of->chunk_bytes)
        return of->chunk_bytes > GET_MANY_CHUNK_BYTES_MAX;
    return *engine->node_cache.directory && node_cache_place(of, 0).stop < of->chunk_bytes;
}

void hash_lists_add(struct engine *engine, const struct range *of, const unsigned char *hashes)
{
    struct hash_lists *lists = &engine->hash_lists;
    size_t size = checksum_hashes_bytes(of->chunk_bytes);
    struct hash_list *list;

    assert_held(&engine->lock);
    if (!is_needed_again(engine, of) || find(lists, of))
        return;
    if (!(list = malloc(sizeof *list + size)))
        return;
    list->size = size;
    memcpy(list->chunk_hash, of->hash, CHUNK_HASH_BYTES);
    memcpy(list->hashes, hashes, size);
    LIST_INSERT_HEAD(bucket_of(lists, of), list, in_bucket);
    TAILQ_INSERT_TAIL(&lists->order, list, in_order);
    lists->bytes += sizeof *list + size;
    hash_lists_shrink(lists, larger(engine->api.cache_bytes / CACHE_SHARE, BYTES_MIN));
}
