#include "cache/loaded_replies.h"

#include <sys/stat.h>

#include "cache/known.h"
#include "core/lists.h"
#include "core/session.h"

#define NAME_FIELDS 3 /* cookie, name, inode */

/* Returns how many fields the message has beyond these. */
static size_t begin(struct unpacker *from, size_t fields)
{
    size_t count = unpack_array(from);

    from->failed |= count < fields;
    return count - fields;
}

/* Returns the inode; its cookie goes into ``file->parent``. */
static uint64_t next_name(struct unpacker *from, struct fetched *file)
{
    if (begin(from, NAME_FIELDS))
        from->failed = true;
    file->parent = unpack_uint(from);
    file->name = (const char *)unpack_bytes(from, &file->length);
    from->failed |= file->length > NAME_BYTES_MAX;
    return unpack_uint(from);
}

/* Returns the size. */
static size_t copy_bytes(struct unpacker *from, void *to, size_t size_max)
{
    size_t size;
    const unsigned char *bytes = unpack_bytes(from, &size);

    from->failed |= size > size_max;
    if (!from->failed && size && to)
        memcpy(to, bytes, size);
    return size;
}

/* Takes the fields up to the flag at ``index``, if there are so many. ``*at``: the next of the ``count`` fields. */
static bool take_flag(struct unpacker *from, size_t *at, size_t count, size_t index)
{
    if (index >= count)
        return false;
    unpack_skip(from, index - *at);
    *at = index + 1;
    return unpack_is_true(from);
}

/* Returns whether it is sealed. A stored inode may end before its flags. */
static bool parse_inode(struct unpacker *from, struct fetched *file)
{
    size_t at = INODE_FIELD_ACL + 1, count = at + begin(from, at);
    uint64_t of[INODE_FIELD_XATTR_BYTES + 1];

    for (int i = 0; i <= INODE_FIELD_XATTR_BYTES; i++)
        of[i] = unpack_uint(from);
    file->acl = (const char *)unpack_bytes(from, &file->acl_bytes);
    file->is_bare = !(of[INODE_FIELD_XATTR_BYTES] | file->acl_bytes); /* a file has no default list */
    file->is_marked = take_flag(from, &at, count, INODE_FIELD_IS_MARKED);
    file->in_cache = take_flag(from, &at, count, INODE_FIELD_IN_CACHE);
    bool is_sealed = take_flag(from, &at, count, INODE_FIELD_IS_SEALED);

    file->is_watched = false;
    if (INODE_FIELD_WATCHED_NS < count) {
        unpack_skip(from, INODE_FIELD_WATCHED_NS - at);
        at = INODE_FIELD_WATCHED_NS + 1;
        file->is_watched = unpack_uint(from) != 0;
    }
    unpack_skip(from, count - at);
    file->data_version = of[INODE_FIELD_DATA_VERSION];
    file->attr = (struct fuse_attr){
        .ino = of[INODE_FIELD_INO],
        .mode = of[INODE_FIELD_MODE],
        .nlink = of[INODE_FIELD_NLINK],
        .uid = of[INODE_FIELD_UID],
        .gid = of[INODE_FIELD_GID],
        .rdev = of[INODE_FIELD_RDEV],
        .size = of[INODE_FIELD_SIZE_BYTES],
        .blocks = (of[INODE_FIELD_USED_BYTES] + SECTOR_BYTES - 1) / SECTOR_BYTES,
        .blksize = BLOCK_SIZE_BYTES,
        .atime = of[INODE_FIELD_ATIME_NS] / NS,
        .mtime = of[INODE_FIELD_MTIME_NS] / NS,
        .ctime = of[INODE_FIELD_CTIME_NS] / NS,
        .atimensec = of[INODE_FIELD_ATIME_NS] % NS,
        .mtimensec = of[INODE_FIELD_MTIME_NS] % NS,
        .ctimensec = of[INODE_FIELD_CTIME_NS] % NS,
    };
    return is_sealed;
}

/* Fails on a hole before it, on fragments and on inline bytes. Returns its end. */
static uint64_t parse_extent(struct unpacker *from, struct extent *extent, uint64_t start)
{
    size_t further = begin(from, EXTENT_FIELD_DATA + 1);
    uint64_t of[EXTENT_FIELD_CHUNK_HASH];

    for (int i = 0; i < EXTENT_FIELD_CHUNK_HASH; i++)
        of[i] = unpack_uint(from);
    *extent = (struct extent){start,
                              start + of[EXTENT_FIELD_LENGTH_BYTES],
                              {.chunk = of[EXTENT_FIELD_CHUNK],
                               .chunk_bytes = of[EXTENT_FIELD_CHUNK_BYTES],
                               .offset = of[EXTENT_FIELD_CHUNK_OFFSET_BYTES],
                               .length = of[EXTENT_FIELD_LENGTH_BYTES]}};
    copy_bytes(from, extent->range.hash, CHUNK_HASH_BYTES);
    copy_bytes(from, NULL, 0);
    copy_bytes(from, NULL, 0);
    unpack_skip(from, further);
    from->failed |= of[EXTENT_FIELD_OFFSET_BYTES] != start;
    return extent->end;
}

bool parse_fetched(struct unpacker from, struct fetched *file, struct extent extents[CONTENT_EXTENTS_MAX])
{
    size_t count, permits;
    uint64_t end = 0;
    bool has_permits = begin(&from, FETCHED_FIELD_PERMITS);
    bool is_sealed = parse_inode(&from, file);

    unpack_skip(&from, 1);
    count = unpack_array(&from);
    if (count > (is_sealed ? FETCH_EXTENTS_MAX : CONTENT_EXTENTS_MAX)) /* as LoadedFiles._add */
        return false;
    for (size_t i = 0; i < count; i++)
        end = parse_extent(&from, &extents[i], end);
    if (!unpack_is_true(&from))
        return false;
    permits = has_permits ? unpack_array(&from) : 0;
    if (permits > count)
        return false;
    for (size_t i = 0; i < permits; i++)
        extents[i].range.permit_bytes = copy_bytes(&from, extents[i].range.permit, sizeof extents->range.permit);
    if (from.failed || !file->attr.ino || !S_ISREG(file->attr.mode) || !file->attr.nlink ||
        file->attr.size != (count ? end : file->data_bytes) || !extents_are_valid(extents, count * sizeof *extents))
        return false;
    file->extents_count = count;
    file->extents = extents;
    return true;
}

static PyObject *not_loaded(PyObject *module, PyObject *args)
{
    struct unpacker names = {0};
    struct fetched last = {0};
    PyObject *list;
    size_t count;
    int with_data;

    if (!PyArg_ParseTuple(args, "y#p", &names.at, &names.left, &with_data) || !(list = PyList_New(0)))
        return NULL;
    count = unpack_array(&names);
    for (size_t i = 0; list && i < count && !names.failed; i++) {
        uint64_t ino = next_name(&names, &last);
        const struct inode_record *file = inode_with(&session_of(module)->records, ino, PART_LOADED);

        if (!file || (with_data && !file->data && !file->extents_count && file->attr.size))
            list_append(&list, PyLong_FromUnsignedLongLong(ino));
    }
    if (!names.failed)
        return Py_BuildValue("NnK", list, (Py_ssize_t)count, (unsigned long long)last.parent);
    Py_XDECREF(list);
    return PyErr_Format(PyExc_ValueError, "a listing is malformed");
}

static PyObject *load_fetched(PyObject *module, PyObject *args)
{
    struct unpacker names = {0}, items = {0};
    PyObject *inos, *left_out, *unusual;
    unsigned long long parent;
    size_t count, used_bytes = 0, at = 0;
    Py_buffer payload __attribute__((cleanup(PyBuffer_Release))) = {0};

    if (!PyArg_ParseTuple(args, "Ky#O!O!y#y*", &parent, &names.at, &names.left, &PyTuple_Type, &inos, &PySet_Type,
                          &left_out, &items.at, &items.left, &payload) ||
        !(unusual = PyList_New(0)))
        return NULL;
    unpack_array(&names);
    count = unpack_array(&items);
    for (; unusual && at < count && at < (size_t)PyTuple_GET_SIZE(inos); at++) {
        uint64_t ino = PyLong_AsUnsignedLongLong(PyTuple_GET_ITEM(inos, at));
        struct unpacker item = items, head = items;
        struct fetched file = {.data = (const char *)payload.buf + used_bytes};
        struct extent extents[CONTENT_EXTENTS_MAX];

        while (next_name(&names, &file) != ino && !names.failed)
            continue;
        file.parent = parent ? parent : file.parent;
        unpack_skip(&items, 1);
        begin(&head, 2);
        unpack_skip(&head, 1);
        file.data_bytes = unpack_uint(&head);
        if (file.data_bytes > payload.len - used_bytes || names.failed || items.failed || head.failed)
            break;
        if (!PySet_Contains(left_out, PyTuple_GET_ITEM(inos, at)) && parse_fetched(item, &file, extents) &&
            file.attr.ino == ino && known_admits(&session_of(module)->known, &file))
            loaded_put(session_of(module), &file);
        else
            list_append(&unusual,
                        Py_BuildValue("Ky#y#y#", (unsigned long long)file.parent, file.name, file.length, item.at,
                                      item.left - items.left, file.data, (Py_ssize_t)file.data_bytes));
        used_bytes += file.data_bytes;
    }
    if (!unusual || (at == count && !items.failed))
        return Py_BuildValue("nN", (Py_ssize_t)count, unusual);
    Py_DECREF(unusual);
    return PyErr_Format(PyExc_ValueError, "a reply to FETCH_FILES is malformed");
}

PyMethodDef loaded_replies_methods[] = {
    {"not_loaded", not_loaded, METH_VARARGS, NULL},
    {"load_fetched", load_fetched, METH_VARARGS, NULL},
    {0},
};
