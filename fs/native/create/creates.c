#include "create/creates.h"

#include <errno.h>
#include <fcntl.h>
#include <string.h>
#include <sys/stat.h>

#include "cache/kept_opens.h"
#include "core/reply.h"
#include "core/serve.h"
#include "core/session.h"
#include "create/granted.h"
#include "create/buffered_names.h"
#include "create/buffered_requests.h"

/* The kernel forgets a directory's list with its attributes, so after each create. */
static bool answer_acl(const struct grant *grant, struct request *request, const struct fuse_getxattr_in *asked)
{
    if (!grant->acl_size)
        return reply_error(request, ENODATA);
    return asked->size >= grant->acl_size && reply_with(request, grant->acl, grant->acl_size);
}

bool answer_attribute_here(struct session *session, struct request *request)
{
    static const char access_acl[] = "system.posix_acl_access";
    const struct grant *grant = granted_now(session, request, request->header.nodeid);
    struct fuse_getxattr_in asked;

    if (!grant)
        return deny_attribute_of_buffered(session, request);
    if (grant->is_shared) /* its rights may change while no name in it is claimed */
        return false;
    if (!request_argument(request, &asked, sizeof asked) || request->size != sizeof asked + sizeof access_acl)
        return false;
    return !memcmp(request->body + sizeof asked, access_acl, sizeof access_acl) && answer_acl(grant, request, &asked);
}

/* Whether the request creates a file as Python would. */
static bool is_plain(const struct fuse_create_in *asked)
{
    if (asked->flags & (WAITING_FLAGS | __O_TMPFILE) || asked->mode & (S_ISUID | S_ISGID))
        return false;
    return S_ISREG(asked->mode) || !(asked->mode & S_IFMT);
}

static bool reply_created(struct session *session, struct request *request, const struct grant *grant,
                          const struct buffered_file *file)
{
    struct reply *reply = &request->reply;

    reply_buffered_entry(session, request, grant, file);
    reply->open = describe_handle(file);
    return reply_with(request, &reply->entry, sizeof reply->entry + sizeof reply->open);
}

static uint32_t first_uid(const struct grant *grant, const struct fuse_in_header *header)
{
    return grant->is_mapped ? grant->owner_uid : header->uid;
}

static uint32_t first_gid(const struct grant *grant, const struct fuse_in_header *header)
{
    if (grant->gid >= 0)
        return (uint32_t)grant->gid;
    return grant->is_mapped ? grant->owner_gid : header->gid;
}

static bool admits(const struct session *session, const struct grant *grant, const struct fuse_in_header *header)
{
    if (grant->is_mapped && (header->uid != grant->caller_uid || header->gid != grant->caller_gid))
        return false;
    return granted_may_own(session, first_uid(grant, header), first_gid(grant, header));
}

static void begin_file(struct buffered_file *file, const struct fuse_in_header *header,
                       const struct fuse_create_in *asked, const struct grant *grant)
{
    file->parent = header->nodeid;
    file->unique = header->unique;
    file->mode = asked->mode & 07777;
    file->umask = asked->umask;
    file->uid = header->uid;
    file->gid = header->gid;
    file->first_mode = file->mode & (grant->permitted < 0 ? ~asked->umask : (uint32_t)grant->permitted | S_ISVTX);
    file->is_mapped = grant->is_mapped;
    file->first_uid = first_uid(grant, header);
    file->first_gid = first_gid(grant, header);
    file->directory_ns = file->made_ns = present_ns();
}

/* Adds a buffered file. NULL: Python has to keep the file. Its name may then stay without a file, and Python answers
 * for it. */
static struct buffered_file *add_file(struct session *session, struct grant *grant, const struct fuse_in_header *header,
                                      const struct fuse_create_in *asked, const char *bytes, uint64_t node)
{
    struct creates *creates = &session->creates;
    struct buffered_file *file;
    struct buffered_name *name;

    if (creates->journal.is_behind || !journal_has_room(&creates->journal) || header->unique & UNIQUE_RESENT)
        return NULL;
    if (!is_plain(asked) || !serve_is_able(&session->serving) || !buffered_files_has_room(&creates->files, node))
        return NULL;
    name = granted_note(session, grant, bytes, strlen(bytes));
    file = name && !name->file ? buffered_files_add(&creates->files, node, bytes, name->length) : NULL;
    if (!file)
        return NULL;
    begin_file(file, header, asked, grant);
    give_handle(session, file, asked->flags);
    journal_append(&creates->journal, file);
    name->file = file;
    file->entry = name;
    return file;
}

bool create_here(struct session *session, struct request *request)
{
    struct grant *grant = granted_now(session, request, request->header.nodeid);
    struct creates *creates = &session->creates;
    struct fuse_create_in asked;
    struct buffered_file *file;
    const char *bytes;
    size_t length;

    if (!grant || !admits(session, grant, &request->header) || !request_argument(request, &asked, sizeof asked))
        return false;
    bytes = request->body + sizeof asked;
    if (!granted_parse(bytes, request->size - sizeof asked, &length) || !granted_is_free(grant, bytes, length))
        return false;
    file =
        creates->next < creates->end ? add_file(session, grant, &request->header, &asked, bytes, creates->next) : NULL;
    if (!file)
        return false;
    creates->created++;
    creates->next++;
    show_in_directory(session, grant, file, 1);
    return reply_created(session, request, grant, file);
}

void creates_init(struct creates *creates)
{
    creates->grants = (struct node_table){.entry_size = sizeof(struct grant), .count_max = GRANTS_MAX};
    creates->files.limit_bytes = BUFFERED_BYTES_ALL_MAX;
    creates->files.limit_count = BUFFERED_FILES_MAX;
    creates->files.wake = -1;
    for (int list = 0; list < BUFFERED_LISTS; list++)
        TAILQ_INIT(&creates->files.lists[list]);
}

void creates_end(struct session *session)
{
    struct creates *creates = &session->creates;

    while (creates->grants.count)
        granted_end(session, node_table_next(&creates->grants, NULL));
    node_table_clear(&creates->grants);
    creates->end = creates->next;
    journal_end(&creates->journal);
    creates->limits_owners = false;
    Py_CLEAR(creates->taker);
}

/* --- functions for Python ----------------------------------------------------------------------------------------- */

static bool note_names(struct session *session, struct grant *grant, PyObject *names)
{
    PyObject *all = PySequence_Fast(names, "names: a sequence of bytes");
    bool done = all != NULL;

    for (Py_ssize_t i = 0; done && i < PySequence_Fast_GET_SIZE(all); i++) {
        char *bytes;
        Py_ssize_t length;

        done = !PyBytes_AsStringAndSize(PySequence_Fast_GET_ITEM(all, i), &bytes, &length) &&
               granted_note(session, grant, bytes, (size_t)length);
    }
    Py_XDECREF(all);
    return done;
}

static PyObject *create_in(PyObject *module, PyObject *args)
{
    struct session *session = session_of(module);
    unsigned long long node, kind = 0;
    long long gid;
    int permitted;
    const char *acl;
    Py_ssize_t acl_size;
    PyObject *names;
    struct grant *grant;

    if (!PyArg_ParseTuple(args, "KOLiy#|K", &node, &names, &gid, &permitted, &acl, &acl_size, &kind))
        return NULL;
    grant = session->creates.taker ? granted_add(session, node) : NULL;
    if (!grant)
        Py_RETURN_FALSE;
    session->creates.journal.is_behind = session->creates.journal.memory.buf;
    grant->is_shared = names == Py_None;
    grant->kind = grant->is_shared ? 0 : kind; /* a rename would leave the kernel with a name that it must not cache */
    grant->gid = gid;
    grant->permitted = permitted;
    grant->acl_size = (size_t)acl_size;
    grant->acl = malloc(grant->acl_size + 1);
    if (grant->acl)
        memcpy(grant->acl, acl, grant->acl_size);
    if (grant->acl && (grant->is_shared || note_names(session, grant, names)))
        Py_RETURN_TRUE;
    granted_end(session, grant);
    return PyErr_Occurred() ? NULL : Py_NewRef(Py_False);
}

static PyObject *may_exist(PyObject *module, PyObject *args)
{
    struct session *session = session_of(module);
    unsigned long long node;
    const char *bytes;
    Py_ssize_t length;
    struct grant *grant;

    if (!PyArg_ParseTuple(args, "Ky#", &node, &bytes, &length))
        return NULL;
    grant = granted_find(&session->creates.grants, node);
    if (grant)
        granted_may_exist(session, grant, bytes, (size_t)length);
    Py_RETURN_NONE;
}

static PyObject *offer_claimed(PyObject *module, PyObject *args)
{
    struct session *session = session_of(module);
    unsigned long long node;
    const char *bytes;
    Py_ssize_t length;
    struct grant *grant;
    uint32_t made = 0;

    if (!PyArg_ParseTuple(args, "Ky#", &node, &bytes, &length))
        return NULL;
    grant = granted_find(&session->creates.grants, node);
    if (grant && grant->is_shared && !grant->over) {
        granted_note(session, grant, bytes, (size_t)length);
        made = grant->made;
        grant->made = 0;
    }
    return PyLong_FromUnsignedLong(made);
}

static PyObject *create_only_for(PyObject *module, PyObject *args)
{
    struct creates *creates = &session_of(module)->creates;
    unsigned long long node;
    long long uid;
    unsigned int gid, owner, group;
    struct grant *grant;

    if (!PyArg_ParseTuple(args, "KLIII", &node, &uid, &gid, &owner, &group))
        return NULL;
    grant = granted_find(&creates->grants, node);
    if (!grant)
        Py_RETURN_NONE;
    creates->journal.is_behind |= uid >= 0 && creates->journal.memory.buf;
    grant->is_mapped = true;
    grant->caller_uid = uid;
    grant->caller_gid = gid;
    grant->owner_uid = owner;
    grant->owner_gid = group;
    Py_RETURN_NONE;
}

static bool take_ids(struct ample_ids *ample, PyObject *ids)
{
    PyObject *all = PySequence_Fast(ids, "ids: a collection of numbers");

    if (!all)
        return false;
    for (Py_ssize_t i = 0; i < Py_MIN(PySequence_Fast_GET_SIZE(all), OWNERS_MAX); i++) {
        unsigned long id = PyLong_AsUnsignedLong(PySequence_Fast_GET_ITEM(all, i));

        if (PyErr_Occurred())
            break;
        ample->ids[ample->count++] = (uint32_t)id;
    }
    Py_DECREF(all);
    return !PyErr_Occurred();
}

static PyObject *create_only_as(PyObject *module, PyObject *args)
{
    struct creates *creates = &session_of(module)->creates;
    PyObject *ids, *users, *groups;

    if (!PyArg_ParseTuple(args, "O", &ids))
        return NULL;
    creates->limits_owners = ids != Py_None;
    creates->users.count = creates->groups.count = 0;
    if (ids == Py_None)
        Py_RETURN_NONE;
    if (!PyArg_ParseTuple(args, "(OO)", &users, &groups))
        return NULL;
    return take_ids(&creates->users, users) && take_ids(&creates->groups, groups) ? Py_NewRef(Py_None) : NULL;
}

static PyObject *create_no_more(PyObject *module, PyObject *args)
{
    struct session *session = session_of(module);
    unsigned long long node;
    struct grant *grant;

    if (!PyArg_ParseTuple(args, "K", &node))
        return NULL;
    grant = granted_find(&session->creates.grants, node);
    if (grant)
        granted_end(session, grant);
    if (!session->creates.grants.count)
        blocks_trim(&session->creates.files.blocks);
    Py_RETURN_NONE;
}

static PyObject *describe_granted(PyObject *module, PyObject *args)
{
    struct session *session = session_of(module);
    unsigned long long node;
    const char *attributes;
    Py_ssize_t size;
    struct grant *grant;
    struct fuse_attr attr;

    if (!PyArg_ParseTuple(args, "Ky#", &node, &attributes, &size))
        return NULL;
    if (size != sizeof attr)
        return PyErr_Format(PyExc_ValueError, "attributes: a struct fuse_attr");
    memcpy(&attr, attributes, sizeof attr);
    grant = granted_find(&session->creates.grants, node);
    if (grant && !grant->over && !grant->is_shared)
        inode_offer_attributes(&session->records, node, &attr, PART_GRANTED);
    Py_RETURN_NONE;
}

static PyObject *give_numbers(PyObject *module, PyObject *args)
{
    struct creates *creates = &session_of(module)->creates;
    unsigned long long first, count;

    if (!PyArg_ParseTuple(args, "KK", &first, &count))
        return NULL;
    creates->next = first;
    creates->end = first + count;
    Py_RETURN_NONE;
}

static PyObject *numbers_left(PyObject *module, PyObject *Py_UNUSED(args))
{
    struct creates *creates = &session_of(module)->creates;

    return PyLong_FromUnsignedLongLong(creates->end - creates->next);
}

static PyObject *created(PyObject *module, PyObject *Py_UNUSED(args))
{
    struct creates *creates = &session_of(module)->creates;

    return PyLong_FromUnsignedLongLong(creates->created);
}

PyMethodDef creates_methods[] = {
    {"create_in", create_in, METH_VARARGS, NULL},
    {"may_exist", may_exist, METH_VARARGS, NULL},
    {"offer_claimed", offer_claimed, METH_VARARGS, NULL},
    {"create_only_for", create_only_for, METH_VARARGS, NULL},
    {"create_only_as", create_only_as, METH_VARARGS, NULL},
    {"create_no_more", create_no_more, METH_VARARGS, NULL},
    {"describe", describe_granted, METH_VARARGS, NULL},
    {"give_numbers", give_numbers, METH_VARARGS, NULL},
    {"numbers_left", numbers_left, METH_NOARGS, NULL},
    {"created", created, METH_NOARGS, NULL},
    {0},
};
