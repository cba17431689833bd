#include "cache/given.h"

#include <stddef.h>
#include <sys/stat.h>

#include "cache/entries.h"
#include "core/lists.h"
#include "core/session.h"

#define GIVEN_MAX 65536 /* names of directories, and as many of other inodes */
#define LINKS_MAX 8 /* names of one inode */
#define TENTATIVE 1 /* as a moment, it is before all others: the kernel may have failed to move a directory there */

struct place {
    uint64_t parent;
    const char *bytes;
    size_t length;
};

struct description {
    uint64_t node, mtime_ns, ctime_ns;
    uint32_t mode, uid, gid;
};

struct given_name {
    struct hash_link by_node, by_place;
    TAILQ_ENTRY(given_name) in_order;
    struct description inode;
    uint64_t parent, moment;
    uint32_t tick; /* of expiring.h */
    bool is_replaced; /* the kernel has since got another inode under this name, so it is not in ``places`` */
    uint8_t length;
    char bytes[];
};

static struct given_name *of_place(const struct hash_link *link)
{
    return (struct given_name *)((char *)link - offsetof(struct given_name, by_place));
}

static uint64_t node_hash(const struct hash_link *link)
{
    return hash_of_node(((const struct given_name *)link)->inode.node);
}

static uint64_t place_hash(const struct hash_link *link)
{
    const struct given_name *name = of_place(link);

    return hash_of_name(name->parent, name->bytes, name->length);
}

static struct description describe(const struct fuse_attr *attr)
{
    return (struct description){
        attr->ino, attr->mtime * NS + attr->mtimensec, attr->ctime * NS + attr->ctimensec, attr->mode, attr->uid,
        attr->gid};
}

static bool is_at(const struct given_name *name, const struct place *place)
{
    return name->parent == place->parent && name->length == place->length &&
           !memcmp(name->bytes, place->bytes, place->length);
}

static struct given_name *find_place(const struct given_names *given, const struct place *place)
{
    struct hash_link *link = hash_table_chain(&given->places, hash_of_name(place->parent, place->bytes, place->length));

    while (link && !is_at(of_place(link), place))
        link = link->next;
    return link ? of_place(link) : NULL;
}

/* The inode's name after this one; pass NULL to begin. */
static struct given_name *next_of(const struct given_names *given, uint64_t node, const struct given_name *name)
{
    struct hash_link *link = name ? name->by_node.next : hash_table_chain(&given->nodes, hash_of_node(node));

    while (link && ((struct given_name *)link)->inode.node != node)
        link = link->next;
    return (struct given_name *)link;
}

static struct given_order *order_of(struct given_names *given, uint32_t mode)
{
    return S_ISDIR(mode) ? &given->directories : &given->others;
}

static void mark_replaced(struct given_names *given, struct given_name *name)
{
    if (name && !name->is_replaced) {
        hash_table_remove(&given->places, &name->by_place, place_hash, NULL);
        name->is_replaced = true;
    }
}

static void forget(struct given_names *given, struct given_name *name)
{
    if (!name)
        return;
    mark_replaced(given, name);
    hash_table_remove(&given->nodes, &name->by_node, node_hash, NULL);
    TAILQ_REMOVE(&order_of(given, name->inode.mode)->names, name, in_order);
    order_of(given, name->inode.mode)->count--;
    free(name);
}

/* A call through this mount has removed the name. A directory stays, because programs may still stand in it. */
static void removed(struct given_names *given, struct given_name *name)
{
    if (name && S_ISDIR(name->inode.mode))
        mark_replaced(given, name);
    else
        forget(given, name);
}

/* Makes room for one more name of the inode. */
static void make_room(struct given_names *given, const struct description *inode)
{
    struct given_order *order = order_of(given, inode->mode);
    struct given_name *oldest = NULL;
    size_t count = 0;

    for (struct given_name *name = NULL; (name = next_of(given, inode->node, name)); count++)
        if (!oldest || name->moment < oldest->moment)
            oldest = name;
    if (count >= LINKS_MAX) {
        forget(given, oldest);
    } else if (order->count >= GIVEN_MAX) {
        forget(given, TAILQ_FIRST(&order->names));
        order->has_evicted = true;
    }
}

/* NULL: there is no memory. */
static struct given_name *add(struct given_names *given, const struct place *place, const struct description *inode)
{
    struct given_name *name = malloc(sizeof *name + place->length);

    if (!name)
        return NULL;
    make_room(given, inode);
    *name = (struct given_name){.inode = *inode, .parent = place->parent, .length = (uint8_t)place->length};
    memcpy(name->bytes, place->bytes, place->length);
    if (!hash_table_add(&given->nodes, &name->by_node, node_hash, NULL)) {
        free(name);
        return NULL;
    }
    name->is_replaced = !hash_table_add(&given->places, &name->by_place, place_hash, NULL);
    TAILQ_INSERT_TAIL(&order_of(given, inode->mode)->names, name, in_order);
    order_of(given, inode->mode)->count++;
    return name;
}

/* NULL: there is no memory. */
static struct given_name *record(struct session *session, const struct place *place, const struct description *inode)
{
    struct given_names *given = &session->given;
    struct given_order *order = order_of(given, inode->mode);
    struct given_name *name = find_place(given, place);

    assert_held(&session->records.lock);
    if (!name || name->inode.node != inode->node || order_of(given, name->inode.mode) != order) {
        mark_replaced(given, name);
        if (place->length > NAME_BYTES_MAX || !(name = add(given, place, inode)))
            return NULL;
    }
    name->inode = *inode;
    name->moment = TENTATIVE;
    name->tick = session->expiring.now;
    TAILQ_REMOVE(&order->names, name, in_order);
    TAILQ_INSERT_TAIL(&order->names, name, in_order);
    return name;
}

/* The kernel has only one entry for a directory. */
static void give(struct session *session, const struct place *place, const struct description *inode)
{
    struct given_names *given = &session->given;
    struct given_name *name = record(session, place, inode), *next;

    if (!name)
        return;
    name->moment = TENTATIVE + ++given->moment;
    for (struct given_name *one = S_ISDIR(inode->mode) ? next_of(given, inode->node, NULL) : NULL; one; one = next) {
        next = next_of(given, inode->node, one);
        if (one != name)
            forget(given, one);
    }
}

/* As give(), but a directory keeps a name in another parent until a LOOKUP has dealt with it. */
static void give_tentatively(struct session *session, const struct place *place, const struct description *inode)
{
    const struct given_name *other = S_ISDIR(inode->mode) ? next_of(&session->given, inode->node, NULL) : NULL;

    while (other && other->parent == place->parent)
        other = next_of(&session->given, inode->node, other);
    if (other)
        record(session, place, inode);
    else
        give(session, place, inode);
}

/*
 * The next name from which the inode may have moved to this place; pass NULL to begin. That is any other which the
 * kernel has got later than this one. A rename changes the ctime, so links that are used in turn do not count.
 */
static struct given_name *next_former(const struct given_names *given, const struct place *place,
                                      const struct description *inode, struct given_name *name)
{
    uint64_t moment = 0;

    for (const struct given_name *own = NULL; (own = next_of(given, inode->node, own));)
        if (is_at(own, place))
            moment = Py_MAX(moment, own->moment);
    do
        name = next_of(given, inode->node, name);
    while (name && (name->moment <= moment || (!S_ISDIR(inode->mode) && name->inode.ctime_ns == inode->ctime_ns)));
    return name;
}

/* As the kernel does after a RENAME. */
static void move(struct session *session, const struct place *from, const struct place *to, bool is_exchange)
{
    struct given_name *source = find_place(&session->given, from), *target = find_place(&session->given, to);
    bool is_same = target == source;
    struct description moved = source ? source->inode : (struct description){0};
    struct description other = target && is_exchange ? target->inode : (struct description){0};

    forget(&session->given, source);
    if (!is_same)
        removed(&session->given, target);
    if (moved.node)
        give(session, to, &moved);
    if (other.node)
        give(session, from, &other);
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

    if (next_former(&session->given, &place, &inode, NULL))
        return false;
    give(session, &place, &inode);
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

        move(session, &place, &to, false);
    } else if (request->reply.entry_node && (opcode == FUSE_LOOKUP || opcode == FUSE_CREATE)) {
        struct description inode = describe(&entry->attr);

        if (opcode == FUSE_LOOKUP || entry->entry_valid || entry->entry_valid_nsec)
            give(session, &place, &inode);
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
    return give_by(module, args, give);
}

static PyObject *try_name(PyObject *module, PyObject *args)
{
    return give_by(module, args, give_tentatively);
}

/* A name, for use without the lock. */
struct copy {
    struct description inode;
    uint64_t parent;
    uint32_t age;
    bool is_replaced;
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
    while (count < LINKS_MAX && (name = next_former(&session->given, &place, &inode, name)))
        copy_name(session, name, &former[count++]);
    if (!count)
        give(session, &place, &inode);
    mutex_unlock(&session->records.lock);
    found = PyList_New(0);
    for (const struct copy *one = former; one < former + count; one++)
        list_append(&found, Py_BuildValue("Ky#IN", one->parent, one->bytes, one->length, one->age,
                                          PyBool_FromLong(one->is_replaced)));
    return found;
}

/* The kernel ignores its failure to move a listed directory. */
static void give_entry(struct session *session, uint64_t parent, const struct listed_entry *entry)
{
    struct place place = {parent, entry->name, entry->length};
    struct description inode = describe(&entry->attr);

    mutex_lock(&session->records.lock);
    give_tentatively(session, &place, &inode);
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
    move(session, &from, &to, is_exchange);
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
    removed(&session->given, find_place(&session->given, &place));
    mutex_unlock(&session->records.lock);
    Py_RETURN_NONE;
}

static PyObject *is_given(PyObject *module, PyObject *args)
{
    struct session *session = session_of(module);
    struct place place;
    bool is_found;

    if (!PyArg_ParseTuple(args, "Ky#", &place.parent, &place.bytes, &place.length))
        return NULL;
    mutex_lock(&session->records.lock);
    is_found = find_place(&session->given, &place) != NULL;
    mutex_unlock(&session->records.lock);
    return PyBool_FromLong(is_found);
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
    copies.all = malloc((copies.count_max + 1u) * sizeof *copies.all);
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

static PyObject *given_directory(PyObject *module, PyObject *number)
{
    struct session *session = session_of(module);
    uint64_t node = PyLong_AsUnsignedLongLong(number);
    struct description inode = {0};
    const struct given_name *name;

    if (PyErr_Occurred())
        return NULL;
    mutex_lock(&session->records.lock);
    if ((name = next_of(&session->given, node, NULL)))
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
    name = next_of(&session->given, inode.node, NULL);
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
    {"given_in", given_in, METH_VARARGS, NULL},
    {"given_directory", given_directory, METH_O, NULL},
    {"describe_given", describe_given, METH_VARARGS, NULL},
    {0},
};
