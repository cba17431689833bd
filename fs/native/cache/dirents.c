#include "cache/dirents.h"

#include <stddef.h>

#include "core/name_table.h"
#include "core/reply.h"
#include "transport/native/msgpack.h"

#define PAGES 16 /* a handle's number chooses one, so a directory that stays open cannot keep it from others */

/* The ``count`` entries that follow the cookie ``after``. */
struct entries {
    struct unpacker names;
    const unsigned char *kinds;
    size_t count;
    uint64_t after;
};

/* ``entries`` begin where the last reply did, because the kernel may have used only a part of that; ``rest`` where it
 * ended. A page without a handle is dropped. Its buffers are released with the next listing, which has the
 * interpreter's lock. */
static struct page {
    uint64_t handle;
    struct entries entries, rest;
    bool eof;
    Py_buffer names, kinds;
} pages[PAGES];
static char reply[128 * 1024];

/* Drops the entries up to ``cookie``, and packs the next ones into ``reply``. Returns their size; -1: they are
 * malformed. */
__attribute__((flatten)) static ssize_t pack(struct page *page, uint64_t cookie, size_t room)
{
    struct entries rest = page->entries = cookie >= page->rest.after ? page->rest : page->entries;
    size_t size = 0;

    for (struct unpacker from = rest.names; rest.count;) {
        size_t length, fields = unpack_array(&from);
        uint64_t own = unpack_uint(&from);
        const unsigned char *name = unpack_bytes(&from, &length);
        struct fuse_dirent head = {unpack_uint(&from), own, (uint32_t)length, *rest.kinds};

        if (from.failed || fields != 3 || length > NAME_BYTES_MAX)
            return -1;
        if (own > cookie && size + FUSE_DIRENT_SIZE(&head) > Py_MIN(room, sizeof reply - 8))
            break;
        rest = (struct entries){from, rest.kinds + 1, rest.count - 1, own};
        if (own > cookie) {
            memset(mempcpy(mempcpy(reply + size, &head, FUSE_NAME_OFFSET), name, length), 0, 8);
            size += FUSE_DIRENT_SIZE(&head);
        } else
            page->entries = rest;
    }
    page->rest = rest;
    return size;
}

static void release(struct page *page)
{
    PyBuffer_Release(&page->names);
    PyBuffer_Release(&page->kinds);
    *page = (struct page){0};
}

void dirents_end(void)
{
    for (struct page *page = pages; page < pages + PAGES; page++)
        release(page);
}

bool list_here(const struct fuse_in_header *header, const void *body, size_t size)
{
    struct fuse_read_in asked = {0}; /* the body of a RELEASEDIR begins with the handle, too */

    memcpy(&asked, body, Py_MIN(size, sizeof asked));
    struct page *page = &pages[asked.fh % PAGES];

    if (!page->handle || page->handle != asked.fh)
        return false;
    bool reads_on = header->opcode == FUSE_READDIR && asked.offset >= page->entries.after;
    ssize_t filled = reads_on ? pack(page, asked.offset, asked.size) : -1;
    bool is_answered = filled > 0 || (!filled && page->eof && !page->entries.count);

    if (is_answered)
        send_reply(header->unique, 0, reply, filled);
    if (filled <= 0)
        page->handle = 0;
    return is_answered;
}

static PyObject *pack_dirents(PyObject *Py_UNUSED(self), PyObject *args)
{
    struct page page __attribute__((cleanup(release))) = {0};
    unsigned long long cookie, handle = 0;
    unsigned room;
    int eof = false;
    ssize_t size;

    if (!PyArg_ParseTuple(args, "y*y*KI|Kp", &page.names, &page.kinds, &cookie, &room, &handle, &eof))
        return NULL;
    for (struct page *other = pages; other < pages + PAGES; other++)
        if (!other->handle || (handle && other == &pages[handle % PAGES]))
            release(other);
    page.rest =
        (struct entries){{.at = page.names.buf, .left = page.names.len}, page.kinds.buf, page.kinds.len, cookie};
    if (unpack_array(&page.rest.names) != page.rest.count || page.rest.names.failed ||
        (size = pack(&page, cookie, room)) < 0)
        return PyErr_Format(PyExc_ValueError, "not the names of a listing, with a kind for each");
    if (handle) {
        page.handle = handle, page.eof = eof, page.entries.after = cookie;
        pages[handle % PAGES] = page;
        page = (struct page){0};
    }
    return PyBytes_FromStringAndSize(reply, size);
}

PyMethodDef dirents_methods[] = {{"pack_dirents", pack_dirents, METH_VARARGS, NULL}, {0}};
