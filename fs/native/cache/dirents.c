#include "cache/dirents.h"

#include "core/session.h"

#define PADDING_BYTES 8

/* Drops the entries up to ``cookie``, and packs the next ones. Returns their size; -1: they are malformed. */
__attribute__((flatten)) static ssize_t pack(struct dirents *dirents, struct name_page *page, uint64_t cookie,
                                             size_t room)
{
    struct entries rest = cookie >= page->rest.after ? page->rest : page->entries;
    struct unpacker from = rest.names;
    size_t size = 0;

    assert_held(&dirents->lock);
    page->entries = rest;
    room = Py_MIN(room, sizeof dirents->packed - PADDING_BYTES);
    while (rest.count) {
        size_t length, fields = unpack_array(&from);
        uint64_t own = unpack_uint(&from);
        const unsigned char *name = unpack_bytes(&from, &length);
        struct fuse_dirent head = {unpack_uint(&from), own, (uint32_t)length, *rest.kinds};
        char *end = dirents->packed + size;

        if (from.failed || fields != 3 || length > NAME_BYTES_MAX)
            return -1;
        if (own > cookie && size + FUSE_DIRENT_SIZE(&head) > room)
            break;
        rest = (struct entries){from, rest.kinds + 1, rest.count - 1, own};
        if (own <= cookie) {
            page->entries = rest;
            continue;
        }
        end = mempcpy(end, &head, FUSE_NAME_OFFSET);
        end = mempcpy(end, name, length);
        memset(end, 0, PADDING_BYTES);
        size += FUSE_DIRENT_SIZE(&head);
    }
    page->rest = rest;
    return (ssize_t)size;
}

static void release(struct name_page *page)
{
    PyBuffer_Release(&page->names);
    PyBuffer_Release(&page->kinds);
    *page = (struct name_page){0};
}

void dirents_end(struct dirents *dirents)
{
    for (size_t i = 0; i < NAME_PAGES; i++)
        release(&dirents->pages[i]);
}

bool answer_readdir(struct session *session, struct request *request)
{
    struct dirents *dirents = &session->dirents;
    struct fuse_read_in asked = {0}; /* the body of a RELEASEDIR begins with the handle, too */
    struct name_page *page;
    struct blob *reply = NULL;

    memcpy(&asked, request->body, Py_MIN(request->size, sizeof asked));
    page = &dirents->pages[asked.fh % NAME_PAGES];
    mutex_lock(&dirents->lock);
    if (page->handle && page->handle == asked.fh) {
        bool continues = request->header.opcode == FUSE_READDIR && asked.offset >= page->entries.after;
        ssize_t size = continues ? pack(dirents, page, asked.offset, asked.size) : -1;

        if (size > 0 || (!size && page->eof && !page->entries.count))
            reply = blob_copy(dirents->packed, (size_t)size);
        if (!reply || !size)
            page->handle = 0;
    }
    mutex_unlock(&dirents->lock);
    request->reply.blob = reply;
    return reply && reply_with(request, reply->bytes, reply->size);
}

static PyObject *pack_dirents(PyObject *module, PyObject *args)
{
    struct dirents *dirents = &session_of(module)->dirents;
    struct name_page page = {0};
    unsigned long long cookie, handle = 0;
    PyObject *reply = NULL;
    ssize_t size = -1;
    int eof = false;
    unsigned room;

    if (!PyArg_ParseTuple(args, "y*y*KI|Kp", &page.names, &page.kinds, &cookie, &room, &handle, &eof))
        return NULL;
    page.rest =
        (struct entries){{.at = page.names.buf, .left = page.names.len}, page.kinds.buf, page.kinds.len, cookie};
    mutex_lock(&dirents->lock);
    for (size_t i = 0; i < NAME_PAGES; i++)
        if (!dirents->pages[i].handle || (handle && i == handle % NAME_PAGES))
            release(&dirents->pages[i]);
    if (unpack_array(&page.rest.names) == page.rest.count && !page.rest.names.failed)
        size = pack(dirents, &page, cookie, room);
    if (size >= 0)
        reply = PyBytes_FromStringAndSize(dirents->packed, size);
    if (reply && handle) {
        page.handle = handle;
        page.eof = eof;
        page.entries.after = cookie;
        dirents->pages[handle % NAME_PAGES] = page;
    } else {
        release(&page);
    }
    mutex_unlock(&dirents->lock);
    return size < 0 ? PyErr_Format(PyExc_ValueError, "not the names of a listing, with a kind for each") : reply;
}

PyMethodDef dirents_methods[] = {
    {"pack_dirents", pack_dirents, METH_VARARGS, NULL},
    {0},
};
