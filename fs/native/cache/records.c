#include "cache/records.h"

#include <sys/param.h>

#include "core/lease_clock.h"

#define OVERHEAD_BYTES 48 /* the cost of a loaded file: its buckets, and the allocator's headers */
#define DIRECTORY_BYTES (sizeof(struct directory) + OVERHEAD_BYTES / 2)

static size_t shard_of(uint64_t hash)
{
    return (hash >> 32) % SHARDS;
}

static uint64_t inode_hash(const struct hash_link *link)
{
    return hash_of_node(((const struct inode_record *)link)->node);
}

static uint64_t directory_hash(const struct hash_link *link)
{
    return hash_of_node(((const struct directory *)link)->node);
}

static uint64_t name_hash(const struct hash_link *link)
{
    const struct name_record *name = (const struct name_record *)link;

    return hash_of_name(name->parent, name->bytes, name->length);
}

static bool is_writer(const struct records *records)
{
    return !records->writer || pthread_equal(records->writer, pthread_self());
}

static struct hash_link *chain_of(const struct records *records, const struct hash_table *shards, uint64_t hash)
{
    assert(mutex_is_held(&records->lock) || is_writer(records));
    return hash_table_chain(&shards[shard_of(hash)], hash);
}

static struct hash_link *next_in(const struct hash_table *shards, const struct hash_link *link, hash_function *hash)
{
    size_t shard = link ? shard_of(hash(link)) : 0;
    struct hash_link *next = hash_table_next(&shards[shard], link, hash);

    while (!next && ++shard < SHARDS)
        next = hash_table_next(&shards[shard], NULL, hash);
    return next;
}

/* Returns the record; or frees it, and returns NULL. */
static void *insert(struct records *records, struct hash_table *shards, void *record, hash_function *hash)
{
    assert(is_writer(records));
    records->writer = pthread_self();
    if (hash_table_add(&shards[shard_of(hash(record))], record, hash, &records->lock))
        return record;
    free(record);
    return NULL;
}

static void erase(struct records *records, struct hash_table *shards, void *record, hash_function *hash)
{
    assert(is_writer(records));
    hash_table_remove(&shards[shard_of(hash(record))], record, hash, &records->lock);
    free(record);
}

/* --- inodes ------------------------------------------------------------------------------------------------------- */

struct inode_record *inode_find(const struct records *records, uint64_t node)
{
    struct hash_link *link = chain_of(records, records->inodes, hash_of_node(node));

    while (link && ((struct inode_record *)link)->node != node)
        link = link->next;
    return (struct inode_record *)link;
}

struct inode_record *inode_with(const struct records *records, uint64_t node, unsigned parts)
{
    struct inode_record *inode = inode_find(records, node);

    return inode && inode->parts & parts ? inode : NULL;
}

struct inode_record *inode_next(const struct records *records, const struct inode_record *inode)
{
    assert_not_held(&records->lock);
    return (struct inode_record *)next_in(records->inodes, (const struct hash_link *)inode, inode_hash);
}

struct inode_record *inode_add(struct records *records, uint64_t node)
{
    struct inode_record *inode = node ? calloc(1, sizeof *inode) : NULL;

    if (!inode)
        return NULL;
    inode->node = node;
    inode = insert(records, records->inodes, inode, inode_hash);
    if (inode)
        records->inodes_count++;
    return inode;
}

struct inode_record *inode_for_offer(struct records *records, uint64_t node)
{
    struct inode_record *inode = inode_find(records, node);

    if (inode)
        return inode->loaded_as ? NULL : inode;
    return records->inodes_count - records->loaded_count < OFFERED_MAX ? inode_add(records, node) : NULL;
}

void inode_offer_attributes(struct records *records, uint64_t node, const struct fuse_attr *attr, unsigned part)
{
    struct inode_record *inode = inode_for_offer(records, node);

    if (!inode)
        return;
    mutex_lock(&records->lock);
    inode->attr = *attr;
    inode->acl = 0;
    inode->parts |= part;
    mutex_unlock(&records->lock);
}

/* The times follow Python's rule: an unlink is a step, which has its time already; a new file raises the ctime. */
uint64_t inode_count_entry(struct records *records, uint64_t node, int change, uint64_t at_ns)
{
    struct inode_record *inode = inode_with(records, node, ANY_ATTRIBUTES);

    if (!inode || inode->loaded_as)
        return at_ns;
    mutex_lock(&records->lock);
    at_ns = MAX(at_ns, inode->attr.ctime * NS + inode->attr.ctimensec + (change >= 0));
    inode->attr.size += change;
    inode->attr.mtime = inode->attr.ctime = at_ns / NS;
    inode->attr.mtimensec = inode->attr.ctimensec = at_ns % NS;
    mutex_unlock(&records->lock);
    return at_ns;
}

struct blob *inode_swap_data(struct records *records, struct inode_record *inode, struct blob *data)
{
    struct blob *old = atomic_exchange(&inode->data, data);

    assert(mutex_is_held(&records->lock) || !(inode->parts & PART_OPENS));
    if (inode->loaded_as && old != data) {
        size_t growth = (data ? data->size : 0) - (old ? old->size : 0); /* wraps around if it is negative */
        struct directory *directory = directory_find(records, inode->loaded_as->parent);

        assert(directory);
        directory->data_bytes += growth;
        records->loaded_bytes += growth;
    }
    return old;
}

size_t loaded_record_bytes(const struct inode_record *file)
{
    size_t name_bytes = sizeof *file->loaded_as + file->loaded_as->length;

    return sizeof *file + name_bytes + file->extents_count * sizeof *file->extents + OVERHEAD_BYTES;
}

void inode_remove(struct records *records, struct inode_record *inode)
{
    assert(!inode->parts && !inode->opens && !inode->data && !inode->extents);
    erase(records, records->inodes, inode, inode_hash);
    records->inodes_count--;
}

/* --- directories -------------------------------------------------------------------------------------------------- */

struct directory *directory_find(const struct records *records, uint64_t node)
{
    struct hash_link *link = chain_of(records, records->directories, hash_of_node(node));

    while (link && ((struct directory *)link)->node != node)
        link = link->next;
    return (struct directory *)link;
}

struct directory *directory_next(const struct records *records, const struct directory *directory)
{
    assert_not_held(&records->lock);
    return (struct directory *)next_in(records->directories, (const struct hash_link *)directory, directory_hash);
}

struct directory *directory_use(struct records *records, const struct inode_record *file, double now_s)
{
    struct directory *directory = directory_find(records, file->loaded_as->parent);

    assert_held(&records->lock);
    assert(directory);
    directory->used_s = now_s;
    TAILQ_REMOVE(&records->order, directory, in_order);
    TAILQ_INSERT_TAIL(&records->order, directory, in_order);
    return directory;
}

static struct directory *directory_find_or_add(struct records *records, uint64_t node)
{
    struct directory *directory = directory_find(records, node);

    if (directory)
        return directory;
    directory = calloc(1, sizeof *directory);
    if (!directory)
        return NULL;
    directory->node = node;
    TAILQ_INIT(&directory->offered);
    TAILQ_INIT(&directory->loaded);
    return insert(records, records->directories, directory, directory_hash);
}

/* --- names -------------------------------------------------------------------------------------------------------- */

struct name_record *name_find(const struct records *records, uint64_t parent, const char *bytes, size_t length)
{
    uint64_t hash = hash_of_name(parent, bytes, length);

    for (struct hash_link *link = chain_of(records, records->names, hash); link; link = link->next) {
        struct name_record *name = (struct name_record *)link;

        if (name->parent == parent && name->length == length && !memcmp(name->bytes, bytes, length))
            return name;
    }
    return NULL;
}

struct name_record *name_next(const struct records *records, const struct name_record *name)
{
    assert_not_held(&records->lock);
    return (struct name_record *)next_in(records->names, (const struct hash_link *)name, name_hash);
}

/* Second chance (Tanenbaum, Modern Operating Systems, 3.4.4), a shard at a time. */
static void evict_offered_names(struct records *records)
{
    const struct hash_table *shard = &records->names[records->hand++ % SHARDS];
    struct hash_link *next = hash_table_next(shard, NULL, name_hash);

    while (next) {
        struct name_record *name = (struct name_record *)next;

        next = hash_table_next(shard, next, name_hash);
        if (!name->is_loaded && !atomic_exchange(&name->is_used, false))
            name_remove(records, name);
    }
}

static void link_name(struct records *records, struct directory *directory, struct name_record *name)
{
    if (!name->is_loaded) {
        TAILQ_INSERT_TAIL(&directory->offered, name, in_directory); /* no handler reads this list */
        records->offered_names++;
        return;
    }
    mutex_lock(&records->lock);
    if (TAILQ_EMPTY(&directory->loaded)) {
        TAILQ_INSERT_TAIL(&records->order, directory, in_order);
        records->loaded_bytes += DIRECTORY_BYTES;
    }
    TAILQ_INSERT_TAIL(&directory->loaded, name, in_directory);
    mutex_unlock(&records->lock);
    directory->loaded_count++;
    records->loaded_count++;
}

static void unlink_name(struct records *records, struct directory *directory, struct name_record *name)
{
    if (!name->is_loaded) {
        TAILQ_REMOVE(&directory->offered, name, in_directory);
        records->offered_names--;
        return;
    }
    mutex_lock(&records->lock);
    TAILQ_REMOVE(&directory->loaded, name, in_directory);
    if (TAILQ_EMPTY(&directory->loaded)) {
        assert(!directory->data_bytes);
        TAILQ_REMOVE(&records->order, directory, in_order);
        records->loaded_bytes -= DIRECTORY_BYTES;
    }
    mutex_unlock(&records->lock);
    directory->loaded_count--;
    records->loaded_count--;
}

struct name_record *name_add(struct records *records, uint64_t parent, const char *bytes, size_t length, bool is_loaded)
{
    struct name_record *name = parent ? calloc(1, sizeof *name + length) : NULL;
    struct directory *directory;

    assert(length <= NAME_BYTES_MAX);
    if (!name)
        return NULL;
    while (!is_loaded && records->offered_names >= OFFERED_MAX)
        evict_offered_names(records);
    name->parent = parent;
    name->length = (uint8_t)length;
    name->is_loaded = is_loaded;
    memcpy(name->bytes, bytes, length);
    if (!insert(records, records->names, name, name_hash))
        return NULL;
    directory = directory_find_or_add(records, parent);
    if (!directory) {
        erase(records, records->names, name, name_hash);
        return NULL;
    }
    link_name(records, directory, name);
    return name;
}

void name_remove(struct records *records, struct name_record *name)
{
    struct directory *directory = directory_find(records, name->parent);

    assert(directory);
    unlink_name(records, directory, name);
    erase(records, records->names, name, name_hash);
    if (TAILQ_EMPTY(&directory->offered) && TAILQ_EMPTY(&directory->loaded))
        erase(records, records->directories, directory, directory_hash);
}

/* --- all ---------------------------------------------------------------------------------------------------------- */

void records_init(struct records *records)
{
    memset(records, 0, sizeof *records);
    mutex_init(&records->lock);
    TAILQ_INIT(&records->order);
}

static void free_inode(void *record)
{
    struct inode_record *inode = record;

    blob_put(inode->data);
    free(inode->extents);
    free(inode);
}

void records_clear(struct records *records)
{
    for (size_t i = 0; i < SHARDS; i++) {
        hash_table_clear(&records->inodes[i], free_inode);
        hash_table_clear(&records->names[i], free);
        hash_table_clear(&records->directories[i], free);
    }
    for (size_t i = 1; i <= ACLS_MAX; i++)
        blob_put(records->acls[i]);
    mutex_destroy(&records->lock);
    records_init(records);
}

static void move_shards(struct hash_table *to, struct hash_table *from)
{
    memcpy(to, from, SHARDS * sizeof *from);
    memset(from, 0, SHARDS * sizeof *from);
}

struct records *records_detach(struct records *records)
{
    struct records *detached = malloc(sizeof *detached);

    assert(is_writer(records));
    if (!detached)
        return NULL;
    records_init(detached);
    detached->loaded_count = records->loaded_count;
    mutex_lock(&records->lock);
    move_shards(detached->inodes, records->inodes);
    move_shards(detached->names, records->names);
    move_shards(detached->directories, records->directories);
    TAILQ_INIT(&records->order);
    records->inodes_count = records->loaded_count = records->offered_names = records->offered_extents = 0;
    records->loaded_bytes = 0;
    mutex_unlock(&records->lock);
    return detached;
}

void *records_free(void *detached)
{
    struct records *records = detached;

    records_clear(records);
    mutex_destroy(&records->lock);
    free(records);
    return NULL;
}
