/* Loads files straight from the leader's replies to READDIR and FETCH_FILES (mds/messages). Python decodes what is
 * unusual. */
#include "cache/loaded.h"

#include "cache/entries.h"
#include "transport/native/msgpack.h"

#define EXTENTS_MAX 4

/* Places of fields in their messages. A stored inode may end before IN_CACHE, and a Fetched before its permits. */
enum {
    INO,
    MODE,
    NLINK,
    UID,
    GID,
    RDEV,
    SIZE,
    USED,
    ATIME,
    MTIME,
    CTIME,
    DATA_VERSION = 13,
    XATTR_BYTES = 20,
    ACL,
    IN_CACHE = 30
};
enum {
    OFFSET,
    LENGTH,
    CHUNK,
    CHUNK_OFFSET,
    CHUNK_BYTES,
    HASH,
    EXTENT_FIELDS = 8,
    FETCHED_FIELDS = 4,
    NAME_FIELDS = 3
};

/* Returns how many fields the message has beyond these. */
static size_t begin(struct unpacker *from, size_t fields)
{
    size_t count = unpack_array(from);

    from->failed |= count < fields;
    return count - fields;
}

/* Returns the inode; its cookie goes into ``key->parent``. */
static uint64_t next_name(struct unpacker *from, struct named *key)
{
    if (begin(from, NAME_FIELDS))
        from->failed = true;
    key->parent = unpack_uint(from);
    key->bytes = (const char *)unpack_bytes(from, &key->length);
    from->failed |= key->length > NAME_BYTES_MAX;
    return unpack_uint(from);
}

/* Returns the size. */
static size_t copy_bytes(struct unpacker *from, void *to, size_t size_max)
{
    size_t size;
    const unsigned char *bytes = unpack_bytes(from, &size);

    if (!(from->failed |= size > size_max) && size && to)
        memcpy(to, bytes, size);
    return size;
}

static void parse_inode(struct unpacker *from, struct loaded *file)
{
    size_t further = begin(from, ACL + 1), between = Py_MIN(further, (size_t)(IN_CACHE - ACL - 1));
    uint64_t of[XATTR_BYTES + 1];

    for (int i = 0; i <= XATTR_BYTES; i++)
        of[i] = unpack_uint(from);
    file->is_bare = !(of[XATTR_BYTES] | copy_bytes(from, NULL, SIZE_MAX)); /* a file has no default list */
    unpack_skip(from, between);
    file->in_cache = further > between && unpack_is_true(from);
    unpack_skip(from, further > between ? further - between - 1 : 0);
    file->data_version = of[DATA_VERSION];
    file->attr = (struct fuse_attr){
        .ino = of[INO],
        .mode = of[MODE],
        .nlink = of[NLINK],
        .uid = of[UID],
        .gid = of[GID],
        .rdev = of[RDEV],
        .size = of[SIZE],
        .blocks = (of[USED] + SECTOR_BYTES - 1) / SECTOR_BYTES,
        .blksize = BLOCK_SIZE_BYTES,
        .atime = of[ATIME] / NS,
        .mtime = of[MTIME] / NS,
        .ctime = of[CTIME] / NS,
        .atimensec = of[ATIME] % NS,
        .mtimensec = of[MTIME] % NS,
        .ctimensec = of[CTIME] % NS,
    };
}

/* Fails on a hole before it, on fragments and on inline bytes. Returns its end. */
static uint64_t parse_extent(struct unpacker *from, struct extent *extent, uint64_t start)
{
    size_t further = begin(from, EXTENT_FIELDS);
    uint64_t of[HASH];

    for (int i = 0; i < HASH; i++)
        of[i] = unpack_uint(from);
    *extent = (struct extent){
        start,
        start + of[LENGTH],
        {.chunk = of[CHUNK], .chunk_bytes = of[CHUNK_BYTES], .offset = of[CHUNK_OFFSET], .length = of[LENGTH]}};
    copy_bytes(from, extent->range.hash, CHUNK_HASH_BYTES);
    copy_bytes(from, NULL, 0);
    copy_bytes(from, NULL, 0);
    unpack_skip(from, further);
    from->failed |= of[OFFSET] != start;
    return extent->end;
}

/* A Fetched. False: it is not a leased, ordinary file with this inode number. */
static bool load_one(struct unpacker from, struct loaded *file, uint64_t ino, const char *data, size_t data_bytes)
{
    struct extent extents[EXTENTS_MAX];
    size_t count, permits;
    uint64_t end = 0;
    bool has_permits = begin(&from, FETCHED_FIELDS);

    parse_inode(&from, file);
    unpack_skip(&from, 1);
    if ((count = unpack_array(&from)) > EXTENTS_MAX)
        return false;
    for (size_t i = 0; i < count; i++)
        end = parse_extent(&from, &extents[i], end);
    if (!unpack_is_true(&from) || (permits = has_permits ? unpack_array(&from) : 0) > count)
        return false;
    for (size_t i = 0; i < permits; i++)
        extents[i].range.permit_bytes = copy_bytes(&from, extents[i].range.permit, sizeof extents->range.permit);
    if (from.failed || !ino || file->attr.ino != ino || !file->attr.nlink ||
        file->attr.size != (count ? end : data_bytes) || !extents_are_valid(extents, count * sizeof *extents))
        return false;
    file->extents_count = (uint8_t)count;
    loaded_put(file, extents, data, data_bytes);
    return true;
}

/* Takes the reference to ``item``. After a failure ``*list`` is NULL. */
static void append(PyObject **list, PyObject *item)
{
    if (!item || PyList_Append(*list, item))
        Py_CLEAR(*list);
    Py_XDECREF(item);
}

static PyObject *not_loaded(PyObject *Py_UNUSED(self), PyObject *args)
{
    struct unpacker names = {0};
    struct named key = {0};
    PyObject *list;
    size_t count;
    int with_data;

    if (!PyArg_ParseTuple(args, "y#p", &names.at, &names.left, &with_data) || !(list = PyList_New(0)))
        return NULL;
    count = unpack_array(&names);
    for (size_t i = 0; list && i < count && !names.failed; i++) {
        uint64_t ino = next_name(&names, &key);
        const struct loaded *file = loaded_find(ino);

        if (!file || (with_data && !file->data && !file->extents_count && file->attr.size))
            append(&list, PyLong_FromUnsignedLongLong(ino));
    }
    if (!names.failed)
        return Py_BuildValue("NnK", list, (Py_ssize_t)count, (unsigned long long)key.parent);
    Py_XDECREF(list);
    return PyErr_Format(PyExc_ValueError, "a listing is malformed");
}

static PyObject *load_fetched(PyObject *Py_UNUSED(self), PyObject *args)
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
        uint64_t ino = PyLong_AsUnsignedLongLong(PyTuple_GET_ITEM(inos, at)), data_bytes;
        struct unpacker item = items, head = items;
        struct loaded file = {0};
        const char *data = (const char *)payload.buf + used_bytes;

        while (next_name(&names, &file.key) != ino && !names.failed)
            continue;
        file.key.parent = parent ? parent : file.key.parent;
        unpack_skip(&items, 1);
        begin(&head, 2);
        unpack_skip(&head, 1);
        if ((data_bytes = unpack_uint(&head)) > payload.len - used_bytes || names.failed || items.failed || head.failed)
            break;
        if (PySet_Contains(left_out, PyTuple_GET_ITEM(inos, at)) || !load_one(item, &file, ino, data, data_bytes))
            append(&unusual,
                   Py_BuildValue("Ky#y#y#", (unsigned long long)file.key.parent, file.key.bytes, file.key.length,
                                 item.at, item.left - items.left, data, (Py_ssize_t)data_bytes));
        used_bytes += data_bytes;
    }
    if (!unusual || (at == count && !items.failed))
        return Py_BuildValue("nN", (Py_ssize_t)count, unusual);
    Py_DECREF(unusual);
    return PyErr_Format(PyExc_ValueError, "a reply to FETCH_FILES is malformed");
}

PyMethodDef loaded_replies_methods[] = {
    {"not_loaded", not_loaded, METH_VARARGS, "See `Loading` in fs/native/interface.py."},
    {"load_fetched", load_fetched, METH_VARARGS, "See `Loading` in fs/native/interface.py."},
    {NULL, NULL, 0, NULL},
};
