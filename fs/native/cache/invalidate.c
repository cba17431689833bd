#include "cache/invalidate.h"

#include "cache/unloaded.h"
#include "core/lists.h"
#include "core/session.h"

#define LOCKED_MAX 1024 /* records that are disabled under the lock; for more, all are hidden meanwhile */
#define ALL_PARTS (PART_OPENS | PART_ATTRIBUTES | PART_XATTRS | PART_EXTENTS | PART_GRANTED | PART_LOADED)

union item {
    struct inode_record *inode;
    struct name_record *name;
    uint64_t node;
};

struct items {
    union item *at;
    size_t count, room;
};

struct selection {
    struct session *session;
    unsigned parts;
    struct items inodes, names; /* the name of a loaded file goes with its inode */
    struct items nodes; /* whose replies are waited for, with or without a record: it may have been evicted */
    bool is_of_all; /* all replies are waited for */
};

/* --- 1: each returns false if an exception is set ----------------------------------------------------------------- */

static bool add_item(struct items *items, union item item)
{
    if (items->count == items->room) {
        size_t room = 2 * items->room + 8;
        union item *grown = reallocarray(items->at, room, sizeof item);

        if (!grown) {
            PyErr_NoMemory();
            return false;
        }
        items->at = grown;
        items->room = room;
    }
    items->at[items->count++] = item;
    return true;
}

static bool select_inode(struct selection *selection, struct inode_record *inode, unsigned parts)
{
    if (!inode)
        return true;
    parts = inode->loaded_as ? inode->parts : inode->parts & parts;
    if (parts && !inode->ending && !add_item(&selection->inodes, (union item){.inode = inode}))
        return false;
    inode->ending |= parts;
    return true;
}

static bool select_node(struct selection *selection, uint64_t node, unsigned parts)
{
    return add_item(&selection->nodes, (union item){.node = node}) &&
           select_inode(selection, inode_find(&selection->session->records, node), parts);
}

static bool select_name(struct selection *selection, struct name_record *name)
{
    if (!name || name->is_ending)
        return true;
    if (name->is_loaded)
        return select_inode(selection, inode_find(&selection->session->records, name->node), PART_LOADED);
    name->is_ending = add_item(&selection->names, (union item){.name = name});
    return name->is_ending;
}

static bool select_list(struct selection *selection, const struct name_list *list)
{
    struct name_record *name;

    TAILQ_FOREACH (name, list, in_directory) {
        bool is_spared = selection->parts & PART_SPARING && name->node && !name->is_single;

        if (!is_spared && !select_name(selection, name))
            return false;
    }
    return true;
}

static bool select_directory(struct selection *selection, const struct directory *directory)
{
    if (selection->parts & PART_LOADED && !select_list(selection, &directory->loaded))
        return false;
    return select_list(selection, &directory->offered);
}

static bool select_given_inode(struct selection *selection, PyObject *number)
{
    uint64_t node = PyLong_AsUnsignedLongLong(number);

    return !PyErr_Occurred() && select_node(selection, node, selection->parts);
}

static bool select_given_name(struct selection *selection, PyObject *pair)
{
    const struct records *records = &selection->session->records;
    const struct directory *directory;
    unsigned long long parent;
    const char *bytes;
    Py_ssize_t length;

    if (!PyTuple_Check(pair)) {
        PyErr_SetString(PyExc_TypeError, "names: each is a tuple of a directory and a name");
        return false;
    }
    if (!PyArg_ParseTuple(pair, "Kz#", &parent, &bytes, &length) || !select_node(selection, parent, PART_ATTRIBUTES))
        return false;
    if (bytes)
        return select_name(selection, name_find(records, parent, bytes, (size_t)length));
    directory = directory_find(records, parent);
    return !directory || select_directory(selection, directory);
}

static bool select_each(struct selection *selection, PyObject *given,
                        bool (*select_one)(struct selection *, PyObject *))
{
    PyObject *all = PySequence_Tuple(given);
    bool is_done = all != NULL;

    for (Py_ssize_t i = 0; is_done && i < PyTuple_GET_SIZE(all); i++)
        is_done = select_one(selection, PyTuple_GET_ITEM(all, i));
    Py_XDECREF(all);
    return is_done;
}

static bool select_inodes(struct selection *selection, PyObject *given)
{
    const struct records *records = &selection->session->records;
    bool takes_opens = selection->parts & PART_OPENS;

    if (given != Py_None)
        return select_each(selection, given, select_given_inode);
    for (struct inode_record *inode = NULL; (inode = inode_next(records, inode));) {
        bool is_meant = !inode->loaded_as || selection->parts & PART_LOADED || (takes_opens && inode->opens);

        if (is_meant && !select_inode(selection, inode, selection->parts))
            return false;
    }
    return true;
}

static bool select_names(struct selection *selection, PyObject *given)
{
    if (given != Py_None)
        return select_each(selection, given, select_given_name);
    for (const struct directory *one = NULL; (one = directory_next(&selection->session->records, one));)
        if (!select_directory(selection, one))
            return false;
    return true;
}

static void unselect(const struct selection *selection)
{
    for (size_t i = 0; i < selection->inodes.count; i++)
        selection->inodes.at[i].inode->ending = 0;
    for (size_t i = 0; i < selection->names.count; i++)
        selection->names.at[i].name->is_ending = false;
}

/* --- 2 and 3 ------------------------------------------------------------------------------------------------------ */

static void set_hidden(struct records *records, bool is_hidden)
{
    mutex_lock(&records->lock);
    records->is_hidden = is_hidden;
    mutex_unlock(&records->lock);
}

/* The name of a loaded file answers nothing without the inode's attributes. */
static void disable_each(const struct selection *selection)
{
    assert(mutex_is_held(&selection->session->records.lock) || selection->session->records.is_hidden);
    for (size_t i = 0; i < selection->inodes.count; i++)
        selection->inodes.at[i].inode->parts &= ~selection->inodes.at[i].inode->ending;
    for (size_t i = 0; i < selection->names.count; i++)
        selection->names.at[i].name->is_valid = false;
}

static void disable(const struct selection *selection)
{
    struct session *session = selection->session;
    size_t count = selection->inodes.count + selection->names.count;

    if (count > LOCKED_MAX) {
        set_hidden(&session->records, true);
        disable_each(selection);
        set_hidden(&session->records, false);
    } else if (count) {
        mutex_lock(&session->records.lock);
        disable_each(selection);
        mutex_unlock(&session->records.lock);
    }
    if (selection->is_of_all)
        sections_wait(&session->replying);
    for (size_t i = 0; i < selection->nodes.count; i++)
        sections_wait_for(&session->replying, selection->nodes.at[i].node);
}

/* --- 4 ------------------------------------------------------------------------------------------------------------ */

/* Frees the parts that were disabled, and the record with its last part. */
static void release(struct records *records, struct inode_record *inode)
{
    assert(inode->ending && !(inode->parts & inode->ending));
    if (inode->ending & PART_OPENS)
        blob_put(inode_swap_data(records, inode, NULL));
    if (inode->loaded_as) {
        assert(!inode->parts);
        records->loaded_bytes -= loaded_record_bytes(inode);
        name_remove(records, inode->loaded_as);
    } else if (inode->ending & PART_EXTENTS) {
        records->offered_extents -= inode->extents_count;
    }
    if (inode->ending & PART_EXTENTS) {
        free(inode->extents);
        inode->extents = NULL;
        inode->extents_count = 0;
    }
    inode->ending = 0;
    if (!inode->parts)
        inode_remove(records, inode);
}

/* Gives the opens of a disabled inode to Python, and records what the kernel still has of a loaded file. */
static void hand_over(struct session *session, struct inode_record *inode, PyObject **taken)
{
    unsigned opens = inode->ending & PART_OPENS ? atomic_exchange(&inode->opens, 0) : 0;

    if (inode->loaded_as && !unloaded_add(&session->unloaded, inode))
        list_append(taken, PyErr_NoMemory());
    if (opens) {
        assert(session->opens.held >= opens);
        session->opens.held -= opens;
        list_append(taken, Py_BuildValue("KI", (unsigned long long)inode->node, opens));
    }
}

/* Returns the open files with their counts. Even if that fails, everything is released. */
static PyObject *release_each(const struct selection *selection)
{
    struct session *session = selection->session;
    PyObject *taken = PyList_New(0);

    for (size_t i = 0; i < selection->names.count; i++)
        name_remove(&session->records, selection->names.at[i].name);
    for (size_t i = 0; i < selection->inodes.count; i++) {
        hand_over(session, selection->inodes.at[i].inode, &taken);
        release(&session->records, selection->inodes.at[i].inode);
    }
    return taken;
}

/* The same for all records. Freeing millions takes longer than a session lasts, so another thread does that. */
static PyObject *release_detached(struct session *session, struct records *detached)
{
    PyObject *taken = PyList_New(0);
    pthread_t thread;

    sections_wait(&session->replying);
    for (struct inode_record *inode = NULL; (inode = inode_next(detached, inode));) {
        inode->ending = inode->parts;
        hand_over(session, inode, &taken);
        if (!inode->loaded_as)
            blob_put(atomic_exchange(&inode->data, NULL));
    }
    if (detached->loaded_count > LOCKED_MAX && !thread_start(&thread, 0, records_free, detached))
        pthread_detach(thread);
    else
        records_free(detached);
    return taken;
}

void invalidate_attributes(struct session *session, uint64_t node)
{
    struct inode_record *inode = inode_with(&session->records, node, ANY_ATTRIBUTES);

    if (!inode || inode->loaded_as)
        return;
    inode->ending = ANY_ATTRIBUTES;
    disable(&(struct selection){
        .session = session,
        .inodes = {.at = &(union item){.inode = inode}, .count = 1},
        .nodes = {.at = &(union item){.node = node}, .count = 1},
    });
    release(&session->records, inode);
}

static PyObject *invalidate(PyObject *module, PyObject *args)
{
    struct selection selection = {.session = session_of(module)};
    PyObject *inodes, *names, *taken = NULL;
    struct records *detached;
    bool collects;

    if (!PyArg_ParseTuple(args, "OOI", &inodes, &names, &selection.parts))
        return NULL;
    if (inodes == Py_None && names == Py_None && selection.parts == ALL_PARTS &&
        (detached = records_detach(&selection.session->records)))
        return release_detached(selection.session, detached);
    collects = PyGC_Disable(); /* a finalizer could change the selected records */
    selection.is_of_all = inodes == Py_None || names == Py_None;
    /* Names first: then loaded files are freed in the order of their allocation, which is faster. */
    if (select_names(&selection, names) && select_inodes(&selection, inodes)) {
        disable(&selection);
        taken = release_each(&selection);
    } else {
        unselect(&selection);
    }
    if (collects)
        PyGC_Enable();
    free(selection.inodes.at);
    free(selection.names.at);
    free(selection.nodes.at);
    return taken;
}

PyMethodDef invalidate_methods[] = {
    {"invalidate", invalidate, METH_VARARGS, NULL},
    {0},
};
