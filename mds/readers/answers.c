#include "answers.h"

#include <endian.h>
#include <string.h>
#include <sys/param.h>
#include <sys/resource.h>
#include <sys/stat.h>

#include "transport/native/msgpack.h"

#define PACKED_NIL 0xc0
#define PACKED_MINUS_ONE 0xff
#define FILES_PER_LOOK 16 /* at whether a fetch waits for the disk; a shorter one gets no readahead */
#define KIND_SHIFT 12 /* from S_IFMT to d_type of readdir(3) */

/* --- rows (mds/store/keys.py, mds/store/records.py) --- */

struct work {
    struct tree tree; /* ``failed``: the request is declined */
    struct answer *answer;
    struct packer control, payload;
    size_t extents_max; /* of each file: extents_max() of mds/query/reads.py */
    struct cursor dentries, inodes, inline_data, extents; /* the files of a directory mostly have neighbouring rows */
};

struct __attribute__((packed)) key {
    char table;
    uint64_t ino;
    union __attribute__((packed)) {
        uint64_t number;
        unsigned char name[NAME_BYTES_MAX];
    };
};

static struct span key_of(struct key *key, char table, uint64_t ino, size_t more_bytes)
{
    key->table = table;
    key->ino = htobe64(ino);
    return (struct span){(unsigned char *)key, offsetof(struct key, number) + more_bytes};
}

static struct span numbered_key(struct key *key, char table, uint64_t ino, uint64_t number)
{
    key->number = htobe64(number);
    return key_of(key, table, ino, sizeof number);
}

static bool require(struct work *work, bool condition)
{
    work->tree.failed |= !condition;
    return condition;
}

/* A record whose fields are read in rising order. */
struct record {
    struct unpacker from;
    size_t next, count;
};

static struct record record_in(const struct row *row)
{
    struct record record = {.from = {.at = row->value.at, .left = row->value.size}};

    record.count = unpack_array(&record.from);
    return record;
}

/* ``absent`` is also the result for -1. */
static uint64_t field(struct work *work, struct record *record, size_t place, uint64_t absent)
{
    uint64_t value = absent;

    if (place < record->count) {
        unpack_skip(&record->from, place - record->next);
        record->next = place + 1;
        if (record->from.left && *record->from.at == PACKED_MINUS_ONE)
            unpack_skip(&record->from, 1);
        else
            value = unpack_uint(&record->from);
    }
    require(work, !record->from.failed);
    return value;
}

struct inode {
    uint64_t ino, mode, nlink, storage, next_cookie, cut_off_bytes;
};

/* Into ``inode`` of the answer. */
static bool get_inode(struct work *work, uint64_t ino)
{
    struct key key;

    return cursor_get(&work->inodes, &work->tree, key_of(&key, 'I', ino, 0), &work->answer->inode);
}

static bool load_inode(struct work *work, uint64_t ino, struct inode *inode)
{
    if (!get_inode(work, ino))
        return false;
    struct record record = record_in(&work->answer->inode);

    inode->ino = ino;
    inode->mode = field(work, &record, INODE_FIELD_MODE, 0);
    inode->nlink = field(work, &record, INODE_FIELD_NLINK, 0);
    inode->storage = field(work, &record, INODE_FIELD_STORAGE, STORAGE_INLINE);
    inode->next_cookie = field(work, &record, INODE_FIELD_NEXT_COOKIE, 0);
    inode->cut_off_bytes = field(work, &record, INODE_FIELD_CUT_OFF_BYTES, UINT64_MAX);
    return true;
}

/* A field of the name's Dentry; 0: there is none. */
static uint64_t of_dentry(struct work *work, uint64_t parent, struct span name, size_t place)
{
    struct key key;

    if (!require(work, name.size && name.size <= sizeof key.name && !memchr(name.at, '/', name.size) &&
                           !memchr(name.at, 0, name.size)))
        return 0;
    memcpy(key.name, name.at, name.size);
    if (!cursor_get(&work->dentries, &work->tree, key_of(&key, 'D', parent, name.size), &work->answer->content))
        return 0;
    struct record record = record_in(&work->answer->content);
    uint64_t value = field(work, &record, place, 0);

    require(work, value);
    return value;
}

/* --- replies --- */

static void put(struct packer *to, struct span bytes)
{
    to->failed |= bytes.size > to->left;
    if (to->failed)
        return;
    memcpy(to->at, bytes.at, bytes.size);
    to->at += bytes.size;
    to->left -= bytes.size;
}

/* For an array whose length is known only at its end. Returns the place for end_array(). */
static unsigned char *begin_array(struct packer *to)
{
    pack_array(to, UINT16_MAX);
    return to->failed ? NULL : to->at - sizeof(uint16_t);
}

static void end_array(unsigned char *place, size_t count)
{
    if (place)
        memcpy(place, &(uint16_t){htobe16(count)}, sizeof(uint16_t));
}

/* The fields of a Fetched up to ``leased`` are sent. ``inode`` NULL: None. */
static void begin_fetched(struct work *work, const struct row *inode, size_t data_bytes)
{
    pack_array(&work->control, FETCHED_FIELD_LEASED + 1);
    put(&work->control, inode ? inode->value : (struct span){&(unsigned char){PACKED_NIL}, 1});
    pack_uint(&work->control, data_bytes);
}

static void pack_without_content(struct work *work, const struct row *inode)
{
    begin_fetched(work, inode, 0);
    pack_array(&work->control, 0);
    pack_bool(&work->control, false);
}

/* False: there are too many, or one is inline. */
static bool pack_extents(struct work *work, const struct inode *file)
{
    struct row *row = &work->answer->content;
    unsigned char *place = begin_array(&work->control);
    struct cursor *cursor = &work->extents;
    struct key key;
    size_t count = 0;

    cursor_seek(cursor, &work->tree, numbered_key(&key, 'X', file->ino, 0));
    for (struct span end = numbered_key(&key, 'X', file->ino, file->cut_off_bytes); cursor_take(cursor, end, row);) {
        struct record extent = record_in(row);

        if (!require(work, row->key.size == end.size && !memcmp(row->key.at, end.at, offsetof(struct key, number))) ||
            ++count > work->extents_max || !field(work, &extent, EXTENT_FIELD_CHUNK, 0))
            return false;
        put(&work->control, row->value);
    }
    end_array(place, count);
    return true;
}

/* For the inode that was loaded last. False: nothing was packed, as for None from content_of() in Python. */
static bool pack_with_content(struct work *work, const struct inode *file, bool is_leased)
{
    struct packer before = work->control;
    struct answer *answer = work->answer;
    bool is_inline = file->storage == STORAGE_INLINE;
    struct key key;

    if (!S_ISREG(file->mode))
        return false;
    bool has_data =
        is_inline && cursor_get(&work->inline_data, &work->tree, key_of(&key, 'L', file->ino, 0), &answer->content);

    begin_fetched(work, &answer->inode, has_data ? answer->content.value.size : 0);
    if (has_data)
        put(&work->payload, answer->content.value);
    if (is_inline) {
        pack_array(&work->control, 0);
    } else if (!pack_extents(work, file)) {
        work->control = before;
        return false;
    }
    pack_bool(&work->control, is_leased);
    return true;
}

static bool load_directory(struct work *work, uint64_t ino, struct inode *inode)
{
    return require(work, load_inode(work, ino, inode) && S_ISDIR(inode->mode));
}

static void lookup(struct work *work, const struct request *request, size_t at)
{
    uint64_t parent = request->inos[at], ino = 0;
    struct inode inode;

    if (load_directory(work, parent, &inode))
        ino = of_dentry(work, parent, request->names[at], DENTRY_FIELD_INO);
    if (!ino)
        pack_without_content(work, NULL);
    else if (require(work, load_inode(work, ino, &inode)) &&
             !(request->with_content && pack_with_content(work, &inode, true)))
        pack_without_content(work, &work->answer->inode);
}

static long disk_waits(void)
{
    struct rusage usage;

    return getrusage(RUSAGE_THREAD, &usage) ? 0 : usage.ru_majflt;
}

/* A fetch reads ahead once it has waited for the disk. Lookups do not, because their names come in any order. */
static void fetch(struct work *work, const struct request *request)
{
    bool may_read_ahead = request->method == FETCH && request->count >= FILES_PER_LOOK;
    long waits = may_read_ahead ? disk_waits() : 0;
    struct windows windows = {0};
    size_t count = 0;

    pack_array(&work->control, 1);
    unsigned char *place = begin_array(&work->control);

    for (; count < request->count; count++) {
        struct packer control = work->control, payload = work->payload;
        struct inode inode;

        if (may_read_ahead && !work->tree.ahead && count % FILES_PER_LOOK == 1 && disk_waits() != waits)
            work->tree.ahead = &windows;
        if (request->method == LOOKUP_MANY)
            lookup(work, request, count);
        else if (!load_inode(work, request->inos[count], &inode) || !pack_with_content(work, &inode, inode.nlink))
            pack_without_content(work, NULL);
        if (count && (work->control.failed || work->payload.failed)) {
            work->control = control;
            work->payload = payload;
            break;
        }
    }
    work->tree.ahead = NULL;
    end_array(place, count);
}

struct page {
    size_t count, size_bytes;
    uint64_t last_cookie;
};

/* Adds the ListingRow in ``entry`` of the answer. False: the page is full. */
static bool add_entry(struct work *work, const struct request *request, struct packer *to, struct page *page)
{
    struct answer *answer = work->answer;
    struct record record = record_in(&answer->entry);
    struct span name;
    struct key key;

    name.at = unpack_bytes(&record.from, &name.size);
    record.next = LISTING_ROW_FIELD_NAME + 1;
    uint64_t ino = field(work, &record, LISTING_ROW_FIELD_INO, 0),
             kind = field(work, &record, LISTING_ROW_FIELD_KIND, 0);

    if (!require(work, answer->entry.key.size == offsetof(struct key, number) + sizeof key.number))
        return false;
    memcpy(&key, answer->entry.key.at, answer->entry.key.size);
    bool is_next = key.table == 'E' && be64toh(key.ino) == request->ino && be64toh(key.number) > page->last_cookie;

    if (!require(work, is_next && (request->names_only || get_inode(work, ino))))
        return false;
    page->size_bytes += LISTED_ENTRY_BYTES + name.size + (request->names_only ? 0 : answer->inode.value.size);
    if (page->size_bytes > LISTING_BYTES_MAX)
        return false;
    page->last_cookie = be64toh(key.number);
    pack_array(to, request->names_only ? 3 : DIR_ENTRY_FIELD_DAMAGED + 1);
    pack_uint(to, page->last_cookie);
    pack_bytes(to, name.at, name.size);
    if (request->names_only) {
        pack_uint(to, ino);
        answer->kinds[page->count] =
            (kind ? kind : of_dentry(work, request->ino, name, DENTRY_FIELD_KIND)) >> KIND_SHIFT;
    } else {
        put(to, answer->inode.value);
        pack_bool(to, false);
    }
    page->count++;
    return true;
}

static void list(struct work *work, const struct request *request, const struct inode *directory)
{
    size_t count_max = request->names_only ? READDIR_NAMES_MAX : READDIR_ENTRIES_MAX;
    struct packer *control = &work->control, *entries = request->names_only ? &work->payload : control;
    struct page page = {.last_cookie = request->cookie};
    struct cursor cursor = {0};
    struct key key;
    bool is_at_end = true;

    require(work, request->cookie < UINT64_MAX);
    count_max = MIN(MAX(request->count, 1), count_max);
    pack_array(control, 7); /* a Listing, up to ``end_cookie`` */
    if (request->names_only)
        pack_array(control, 0);
    unsigned char *place = begin_array(entries);

    cursor_seek(&cursor, &work->tree, numbered_key(&key, 'E', request->ino, request->cookie + 1));
    struct span end = numbered_key(&key, 'E', request->ino, request->end_cookie ? request->end_cookie : UINT64_MAX);

    while (is_at_end && cursor_take(&cursor, end, &work->answer->entry))
        is_at_end = page.count < count_max && add_entry(work, request, entries, &page);
    end_array(place, page.count);
    pack_bool(control, is_at_end);
    pack_bool(control, false);
    pack_array(control, 0);
    pack_bytes(control, work->answer->kinds, request->names_only ? page.count : 0);
    pack_uint(control, request->names_only && page.count ? page.last_cookie : 0);
    pack_uint(control, request->end_cookie ? request->end_cookie : directory->next_cookie);
}

int answer_make(struct answer *answer, const struct request *request, struct tree tree)
{
    struct work work = {
        .tree = tree,
        .answer = answer,
        .control = {.at = answer->head + FRAME_HEADER_BYTES, .left = FRAME_CONTROL_BYTES_MAX},
        .payload = {.at = answer->payload, .left = sizeof answer->payload},
        .extents_max = request->method == LOOKUP || request->count == 1 ? CONTENT_EXTENTS_MAX : FETCH_EXTENTS_MAX,
    };
    struct inode directory;

    if (request->method == LOOKUP)
        lookup(&work, request, 0);
    else if (request->method != LIST)
        fetch(&work, request);
    else if (load_directory(&work, request->ino, &directory))
        list(&work, request, &directory);
    answer->control_bytes = FRAME_CONTROL_BYTES_MAX - work.control.left;
    answer->payload_bytes = sizeof answer->payload - work.payload.left;
    return work.tree.failed || work.control.failed || work.payload.failed ? CODE_DECLINED : 0;
}
