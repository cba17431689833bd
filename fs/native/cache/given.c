#include "cache/given.h"

#include <sys/stat.h>

#include "cache/entries.h"
#include "cache/given_table.h"
#include "core/lists.h"
#include "core/session.h"

static struct description describe(const struct fuse_attr *attr)
{
    return (struct description){
        attr->ino, attr->mtime * NS + attr->mtimensec, attr->ctime * NS + attr->ctimensec, attr->mode, attr->uid,
        attr->gid};
}

/* The name that begins so many bytes into the body of the request. */
static struct place place_in(const struct request *request, uint64_t parent, size_t at)
{
    at = Py_MIN(at, request->size);
    return (struct place){parent, request->body + at, strnlen(request->body + at, request->size - at)};
}

void given_init(struct given_names *given)
{
    TAILQ_INIT(&given->directories.names);
    TAILQ_INIT(&given->others.names);
}

bool given_admit(struct session *session, const struct request *request, const struct fuse_attr *attr)
{
    struct place place = place_in(request, request->header.nodeid, 0);
    struct description inode = describe(attr);

    if (given_next_former(&session->given, &place, &inode, NULL))
        return false;
    given_add(session, &place, &inode);
    return true;
}

void given_buffered(struct session *session, const struct request *request)
{
    const struct fuse_entry_out *entry = &request->reply.entry;
    uint32_t opcode = request->header.opcode;
    struct place place = place_in(request, request->header.nodeid, request->kind->name_at);
    struct fuse_rename_in asked;

    mutex_lock(&session->records.lock);
    if ((opcode == FUSE_RENAME || opcode == FUSE_RENAME2) && request_argument(request, &asked, sizeof asked)) {
        struct place to = place_in(request, asked.newdir, request->kind->name_at + place.length + 1);

        given_move(session, &place, &to, false);
    } else if (request->reply.entry_node && (opcode == FUSE_LOOKUP || opcode == FUSE_CREATE)) {
        struct description inode = describe(&entry->attr);

        if (opcode == FUSE_LOOKUP || entry->entry_valid || entry->entry_valid_nsec)
            given_add(session, &place, &inode);
    }
    mutex_unlock(&session->records.lock);
}

void given_end(struct given_names *given)
{
    free(given->places.buckets);
    hash_table_clear(&given->nodes, free);
    *given = (struct given_names){0};
    given_init(given);
}

/* --- functions for Python ----------------------------------------------------------------------------------------- */

static bool parse_entry(PyObject *args, struct place *place, struct description *inode)
{
    return PyArg_ParseTuple(args, "Ky#(KIIIKK)", &place->parent, &place->bytes, &place->length, &inode->node,
                            &inode->mode, &inode->uid, &inode->gid, &inode->mtime_ns, &inode->ctime_ns);
}

static PyObject *give_by(PyObject *module, PyObject *args,
                         void (*how)(struct session *, const struct place *, const struct description *))
{
    struct session *session = session_of(module);
    struct description inode;
    struct place place;

    if (!parse_entry(args, &place, &inode))
        return NULL;
    mutex_lock(&session->records.lock);
    how(session, &place, &inode);
    mutex_unlock(&session->records.lock);
    Py_RETURN_NONE;
}

static PyObject *give_name(PyObject *module, PyObject *args)
{
    return give_by(module, args, given_add);
}

static PyObject *try_name(PyObject *module, PyObject *args)
{
    return give_by(module, args, given_add_tentatively);
}

/* A name, for use without the lock. */
struct copy {
    struct description inode;
    uint64_t parent;
    uint32_t age;
    bool is_replaced, is_passed;
    Py_ssize_t length;
    char bytes[NAME_BYTES_MAX];
};

struct copies {
    struct copy *all;
    unsigned short count, count_max;
};

static void copy_name(const struct session *session, const struct given_name *name, struct copy *copy)
{
    copy->inode = name->inode;
    copy->parent = name->parent;
    copy->age = session->expiring.now - name->tick;
    copy->is_replaced = name->is_replaced;
    copy->is_passed = name->is_passed;
    copy->length = name->length;
    memcpy(copy->bytes, name->bytes, name->length);
}

static PyObject *admit_name(PyObject *module, PyObject *args)
{
    struct session *session = session_of(module);
    struct copy former[LINKS_MAX];
    struct given_name *name = NULL;
    struct description inode;
    struct place place;
    PyObject *found;
    size_t count = 0;

    if (!parse_entry(args, &place, &inode))
        return NULL;
    mutex_lock(&session->records.lock);
    while (count < LINKS_MAX && (name = given_next_former(&session->given, &place, &inode, name)))
        copy_name(session, name, &former[count++]);
    if (!count)
        given_add(session, &place, &inode);
    mutex_unlock(&session->records.lock);
    found = PyList_New(0);
    for (const struct copy *one = former; one < former + count; one++)
        list_append(&found, Py_BuildValue("Ky#INN", one->parent, one->bytes, one->length, one->age,
                                          PyBool_FromLong(one->is_replaced), PyBool_FromLong(one->is_passed)));
    return found;
}

/* The kernel ignores its failure to move a listed directory. */
static void give_entry(struct session *session, uint64_t parent, const struct listed_entry *entry)
{
    struct place place = {parent, entry->name, entry->length};
    struct description inode = describe(&entry->attr);

    mutex_lock(&session->records.lock);
    given_add_tentatively(session, &place, &inode);
    mutex_unlock(&session->records.lock);
}

static PyObject *give_listed(PyObject *module, PyObject *args)
{
    unsigned long long parent;
    PyObject *entries;
    int may_keep;

    if (!PyArg_ParseTuple(args, "KO!p", &parent, &PyList_Type, &entries, &may_keep))
        return NULL;
    for (Py_ssize_t i = 0; i < PyList_GET_SIZE(entries) && !PyErr_Occurred(); i++) {
        PyObject *shown = Py_NewRef(PyList_GET_ITEM(entries, i));
        struct listed_entry entry;
        bool is_name = entry_parse(shown, &entry) && strcmp(entry.name, ".") != 0 && strcmp(entry.name, "..") != 0;

        if (is_name && (S_ISDIR(entry.attr.mode) || (may_keep && entry.keeps_name)))
            give_entry(session_of(module), parent, &entry);
        Py_DECREF(shown);
    }
    return PyErr_Occurred() ? NULL : Py_NewRef(Py_None);
}

static PyObject *move_given(PyObject *module, PyObject *args)
{
    struct session *session = session_of(module);
    struct place from, to;
    int is_exchange;

    if (!PyArg_ParseTuple(args, "Ky#Ky#p", &from.parent, &from.bytes, &from.length, &to.parent, &to.bytes, &to.length,
                          &is_exchange))
        return NULL;
    mutex_lock(&session->records.lock);
    given_move(session, &from, &to, is_exchange);
    mutex_unlock(&session->records.lock);
    Py_RETURN_NONE;
}

static PyObject *forget_given(PyObject *module, PyObject *args)
{
    struct session *session = session_of(module);
    struct place place;

    if (!PyArg_ParseTuple(args, "Ky#", &place.parent, &place.bytes, &place.length))
        return NULL;
    mutex_lock(&session->records.lock);
    given_remove(&session->given, given_find(&session->given, &place));
    mutex_unlock(&session->records.lock);
    Py_RETURN_NONE;
}

static PyObject *has_name(PyObject *module, PyObject *args, bool as_last)
{
    struct session *session = session_of(module);
    const struct given_name *name;
    struct place place;
    bool is_found;

    if (!PyArg_ParseTuple(args, "Ky#", &place.parent, &place.bytes, &place.length))
        return NULL;
    mutex_lock(&session->records.lock);
    name = given_find(&session->given, &place);
    is_found = name && (!as_last || given_is_last(&session->given, name));
    mutex_unlock(&session->records.lock);
    return PyBool_FromLong(is_found);
}

static PyObject *is_given(PyObject *module, PyObject *args)
{
    return has_name(module, args, false);
}

static PyObject *is_given_last(PyObject *module, PyObject *args)
{
    return has_name(module, args, true);
}

/* Copies the names in a directory that are at most so old. False: they are more than fit, or some are forgotten. */
static bool copy_recent(const struct session *session, const struct given_order *order, uint64_t parent, uint32_t age,
                        struct copies *copies)
{
    const struct given_name *name;

    TAILQ_FOREACH_REVERSE (name, &order->names, given_list, in_order) {
        if (session->expiring.now - name->tick > age)
            return true;
        if (name->parent != parent || name->is_replaced)
            continue;
        if (copies->count == copies->count_max)
            return false;
        copy_name(session, name, &copies->all[copies->count++]);
    }
    return !order->has_evicted;
}

static PyObject *given_in(PyObject *module, PyObject *args)
{
    struct session *session = session_of(module);
    struct copies copies = {0};
    unsigned long long parent;
    PyObject *found;
    bool is_whole;
    unsigned age;

    if (!PyArg_ParseTuple(args, "KIH", &parent, &age, &copies.count_max))
        return NULL;
    copies.all = calloc(copies.count_max + 1u, sizeof *copies.all);
    if (!copies.all)
        return PyErr_NoMemory();
    mutex_lock(&session->records.lock);
    is_whole = copy_recent(session, &session->given.directories, parent, age, &copies) &&
               copy_recent(session, &session->given.others, parent, age, &copies);
    mutex_unlock(&session->records.lock);
    found = is_whole ? PyList_New(0) : Py_NewRef(Py_None);
    for (size_t i = 0; is_whole && i < copies.count; i++)
        list_append(&found, PyBytes_FromStringAndSize(copies.all[i].bytes, copies.all[i].length));
    free(copies.all);
    return found;
}

static PyObject *given_moment(PyObject *module, PyObject *Py_UNUSED(args))
{
    struct session *session = session_of(module);
    uint64_t moment;

    mutex_lock(&session->records.lock);
    moment = session->given.moment;
    mutex_unlock(&session->records.lock);
    return PyLong_FromUnsignedLongLong(moment);
}

static void pass_recent(const struct session *session, struct given_order *order, uint64_t parent, uint64_t moment,
                        uint32_t age)
{
    struct given_name *name;

    TAILQ_FOREACH_REVERSE (name, &order->names, given_list, in_order) {
        if (session->expiring.now - name->tick > age)
            return;
        name->is_passed |= name->parent == parent && name->moment <= moment;
    }
}

static PyObject *pass_given(PyObject *module, PyObject *args)
{
    struct session *session = session_of(module);
    unsigned long long moment;
    struct given_name *name;
    struct place place;
    unsigned age;

    if (!PyArg_ParseTuple(args, "Kz#KI", &place.parent, &place.bytes, &place.length, &moment, &age))
        return NULL;
    mutex_lock(&session->records.lock);
    if (!place.bytes) {
        pass_recent(session, &session->given.directories, place.parent, moment, age);
        pass_recent(session, &session->given.others, place.parent, moment, age);
    } else if ((name = given_find(&session->given, &place))) {
        name->is_passed |= name->moment <= moment;
    }
    mutex_unlock(&session->records.lock);
    Py_RETURN_NONE;
}

static PyObject *given_directory(PyObject *module, PyObject *number)
{
    struct session *session = session_of(module);
    uint64_t node = PyLong_AsUnsignedLongLong(number);
    struct description inode = {0};
    const struct given_name *name;

    if (PyErr_Occurred())
        return NULL;
    mutex_lock(&session->records.lock);
    if ((name = given_next(&session->given, node, NULL)))
        inode = name->inode;
    mutex_unlock(&session->records.lock);
    if (!S_ISDIR(inode.mode))
        Py_RETURN_NONE;
    return Py_BuildValue("KIIILL", inode.node, inode.mode, inode.uid, inode.gid, inode.mtime_ns, inode.ctime_ns);
}

static PyObject *describe_given(PyObject *module, PyObject *args)
{
    struct session *session = session_of(module);
    struct description inode;
    struct given_name *name;

    if (!PyArg_ParseTuple(args, "(KIIIKK)", &inode.node, &inode.mode, &inode.uid, &inode.gid, &inode.mtime_ns,
                          &inode.ctime_ns))
        return NULL;
    mutex_lock(&session->records.lock);
    name = given_next(&session->given, inode.node, NULL);
    if (name && S_ISDIR(name->inode.mode) && S_ISDIR(inode.mode))
        name->inode = inode;
    mutex_unlock(&session->records.lock);
    Py_RETURN_NONE;
}

PyMethodDef given_methods[] = {
    {"give_name", give_name, METH_VARARGS, NULL},
    {"admit_name", admit_name, METH_VARARGS, NULL},
    {"try_name", try_name, METH_VARARGS, NULL},
    {"give_listed", give_listed, METH_VARARGS, NULL},
    {"move_given", move_given, METH_VARARGS, NULL},
    {"forget_given", forget_given, METH_VARARGS, NULL},
    {"is_given", is_given, METH_VARARGS, NULL},
    {"is_given_last", is_given_last, METH_VARARGS, NULL},
    {"given_in", given_in, METH_VARARGS, NULL},
    {"given_moment", given_moment, METH_NOARGS, NULL},
    {"pass_given", pass_given, METH_VARARGS, NULL},
    {"given_directory", given_directory, METH_O, NULL},
    {"describe_given", describe_given, METH_VARARGS, NULL},
    {0},
};
