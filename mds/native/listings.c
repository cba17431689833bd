/* Packs rows of the store into the payload of a Listing. Python reads the rows again if one is damaged
 * (mds/query/listings.py). Also finds the pages that mds/leader/read_ahead.py reads ahead. */
#include <Python.h>
#include <endian.h>
#include <fcntl.h>
#define XXH_INLINE_ALL
#include <xxhash.h>

#include "transport/native/lmdb_file.h"
#include "transport/native/msgpack.h"

enum {
    PREFIX_BYTES = 9,
    SEAL_BYTES = 8,
    ROW_BYTES_MAX = 512,
    KIND_SHIFT = 12,
    SLOTS = 31,
    KEYS_MAX = 256
};

/* A row D or E of mds/store/keys.py. ``name`` points into ``bytes``, which has key and value. */
struct row {
    uint64_t cookie, ino, kind;
    const unsigned char *name;
    size_t length;
    unsigned char bytes[ROW_BYTES_MAX];
};

/* Compares the checksum as mds/store/row_checksum.py does. */
static bool parse(const struct lmdb_cursor *at, struct row *row)
{
    size_t first = at->key_bytes, second = at->value_bytes - SEAL_BYTES;

    if (at->value_bytes < SEAL_BYTES || first + second > ROW_BYTES_MAX)
        return false;
    memcpy(mempcpy(row->bytes, at->key, first), at->value + SEAL_BYTES, second);
    uint64_t seal = htobe64(XXH3_64bits_withSeed(row->bytes, first + second, first));
    struct unpacker from = {.at = row->bytes + first, .left = second};
    size_t fields = unpack_array(&from);

    if (row->bytes[0] == 'D' && fields == 3) {
        row->ino = unpack_uint(&from), row->kind = unpack_uint(&from), row->cookie = unpack_uint(&from);
    } else if (row->bytes[0] == 'E' && (fields == 2 || fields == 3) && first == PREFIX_BYTES + 8) {
        memcpy(&row->cookie, row->bytes + PREFIX_BYTES, 8);
        row->cookie = be64toh(row->cookie);
        row->name = unpack_bytes(&from, &row->length), row->ino = unpack_uint(&from);
        row->kind = fields == 3 ? unpack_uint(&from) : 0;
    } else
        return false;
    return !from.failed && !from.left && !memcmp(&seal, at->value, SEAL_BYTES);
}

/* For a row E without a kind: take it from the row D of its name. False: that is missing or damaged. */
static bool add_kind(struct lmdb_cursor *finder, struct row *row)
{
    size_t size = PREFIX_BYTES + row->length;
    struct row other;

    memcpy(mempcpy(other.bytes, row->bytes, PREFIX_BYTES), row->name, row->length);
    other.bytes[0] = 'D';
    /* Names are often created in their order. */
    bool is_next = lmdb_next(finder) == FOUND && finder->key_bytes == size && !memcmp(finder->key, other.bytes, size);

    if ((!is_next && lmdb_seek(finder, other.bytes, size) != FOUND) || !parse(finder, &other))
        return false;
    row->kind = other.kind;
    return true;
}

struct listing {
    const char *first;
    Py_ssize_t first_bytes;
    unsigned long long commit, last_cookie;
    int finds_kinds, count_max, bytes_max, count, is_full;
    unsigned char *kinds, *names_end;
};

static bool is_past(const struct listing *page, const struct lmdb_cursor *at, enum lookup found)
{
    return found == ABSENT ||
           (found == FOUND && memcmp(at->key, page->first, Py_MIN(at->key_bytes, (size_t)PREFIX_BYTES)) > 0);
}

/* False: something is damaged. */
__attribute__((flatten)) static bool read_rows(struct listing *page, struct lmdb_cursor rows)
{
    struct packer to = {.at = page->names_end, .left = page->bytes_max};
    struct lmdb_cursor finder = rows;
    enum lookup found = lmdb_seek(&rows, page->first, page->first_bytes);
    struct row row;

    finder.pages += LMDB_PAGE_BYTES_MAX / sizeof *rows.pages, finder.slots = SLOTS;
    if (found == ABSENT && rows.key)
        found = memcmp(rows.key, page->first, Py_MIN(rows.key_bytes, (size_t)page->first_bytes)) < 0 ? lmdb_next(&rows)
                                                                                                     : FOUND;
    for (; found == FOUND && rows.key_bytes >= PREFIX_BYTES && !memcmp(rows.key, page->first, PREFIX_BYTES);
         found = lmdb_next(&rows)) {
        if ((page->is_full = page->count == page->count_max))
            return true;
        if (!parse(&rows, &row) || (page->finds_kinds && !row.kind && !add_kind(&finder, &row)))
            return false;
        pack_array(&to, 3), pack_uint(&to, row.cookie), pack_bytes(&to, row.name, row.length), pack_uint(&to, row.ino);
        if ((page->is_full = to.failed))
            return true;
        page->kinds[page->count++] = row.kind >> KIND_SHIFT;
        page->names_end = to.at, page->last_cookie = row.cookie;
    }
    /* A damaged key is not the directory's end: two in a row must sort after it. */
    return is_past(page, &rows, found) && (found == ABSENT || is_past(page, &rows, lmdb_next(&rows)));
}

/* Without ``pages`` the file cannot be read, or has another commit. They have room for ``more`` beyond the cursor's
 * own. */
static struct lmdb_cursor open_rows(const char *path, uint64_t commit, size_t more)
{
    struct lmdb_cursor rows = {.fd = open(path, O_RDONLY | O_CLOEXEC)};
    struct lmdb_meta meta;

    if (lmdb_read_meta(rows.fd, &meta) && meta.commit == commit) {
        rows.page_bytes = meta.free_pages.page_bytes, rows.root = meta.tables.root,
        rows.slots = LMDB_PAGE_BYTES_MAX / rows.page_bytes;
        rows.pages = calloc(1, LMDB_PAGE_BYTES_MAX + more * rows.page_bytes);
    }
    return rows;
}

static PyObject *close_rows(struct lmdb_cursor *rows, PyObject *result)
{
    free(rows->pages);
    if (rows->fd >= 0)
        close(rows->fd);
    return result;
}

static PyObject *own_pages(PyObject *Py_UNUSED(self), PyObject *args)
{
    const char *path, *keys;
    unsigned long long commit, offsets[KEYS_MAX];
    Py_ssize_t size, count = 0;

    if (!PyArg_ParseTuple(args, "(yK)y#", &path, &commit, &keys, &size))
        return NULL;
    struct lmdb_cursor rows = open_rows(path, commit, 0);

    for (; rows.pages && size >= PREFIX_BYTES && count < KEYS_MAX; keys += PREFIX_BYTES, size -= PREFIX_BYTES)
        if (lmdb_seek(&rows, keys, PREFIX_BYTES) == FOUND && rows.own_page)
            offsets[count++] = rows.own_page * rows.page_bytes;
    return close_rows(&rows, PyBytes_FromStringAndSize((char *)offsets, count * sizeof *offsets));
}

static PyObject *pack_names(PyObject *Py_UNUSED(self), PyObject *args)
{
    struct listing page = {0};
    const char *path;

    if (!PyArg_ParseTuple(args, "(yK)y#pii", &path, &page.commit, &page.first, &page.first_bytes, &page.finds_kinds,
                          &page.count_max, &page.bytes_max))
        return NULL;
    if (page.first_bytes < PREFIX_BYTES || *page.first != 'E' || page.count_max < 0 || page.bytes_max < 0)
        return PyErr_Format(PyExc_ValueError, "a key in a directory, and limits");
    if (!(page.kinds = malloc((size_t)page.count_max + PACKED_LENGTH_BYTES_MAX + page.bytes_max)))
        return PyErr_NoMemory();
    unsigned char head[PACKED_LENGTH_BYTES_MAX], *names = page.names_end = page.kinds + page.count_max + sizeof head;
    struct packer to = {.at = head, .left = sizeof head};
    struct lmdb_cursor rows = open_rows(path, page.commit, page.finds_kinds * SLOTS);
    bool is_read = rows.pages && read_rows(&page, rows);

    pack_array(&to, page.count);
    names = memcpy(names - (to.at - head), head, to.at - head);
    PyObject *result = Py_BuildValue(is_read ? "y#y#KO" : "", names, page.names_end - names, page.kinds,
                                     (Py_ssize_t)page.count, page.last_cookie, page.is_full ? Py_False : Py_True);
    free(page.kinds);
    return close_rows(&rows, result);
}

static PyMethodDef methods[] = {
    {"pack_names", pack_names, METH_VARARGS, NULL}, {"own_pages", own_pages, METH_VARARGS, NULL}, {0}};
static struct PyModuleDef definition = {PyModuleDef_HEAD_INIT, .m_name = "_listings", .m_size = -1,
                                        .m_methods = methods};

PyMODINIT_FUNC PyInit__listings(void)
{
    return PyModule_Create(&definition);
}
