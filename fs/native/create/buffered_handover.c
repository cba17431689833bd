#include "create/buffered_handover.h"

#include "core/session.h"
#include "create/concerned.h"
#include "create/granted.h"

static void have_adopted(struct session *session, const struct request *request, uint64_t node)
{
    struct creates *creates = &session->creates;
    struct grant *grant = granted_find(&creates->grants, node);
    struct buffered_file *file = buffered_files_find(&creates->files, node);
    PyObject *done;

    if (file)
        file->synced = request->header.opcode == FUSE_FSYNC;
    assert_not_held(&session->records.lock);
    done = PyObject_CallFunction(creates->taker, "KO", (unsigned long long)node,
                                 grant && grant->over ? Py_True : Py_False);
    if (!done) {
        PyErr_Print();
        Py_FatalError("buffered files cannot be taken over");
    }
    Py_DECREF(done);
}

void hand_over_concerned(struct session *session, const struct request *request)
{
    uint64_t nodes[2];
    size_t count =
        session->creates.grants.count || session->creates.files.count ? concerned(session, request, nodes) : 0;

    for (size_t at = 0; at < count; at++)
        have_adopted(session, request, nodes[at]);
}

/* --- functions for Python ----------------------------------------------------------------------------------------- */

static PyObject *on_buffered(PyObject *module, PyObject *args)
{
    struct creates *creates = &session_of(module)->creates;
    PyObject *take;

    if (!PyArg_ParseTuple(args, "O", &take))
        return NULL;
    Py_XSETREF(creates->taker, Py_NewRef(take));
    return PyMemoryView_FromMemory((char *)&creates->files.last_place, sizeof creates->files.last_place, PyBUF_WRITE);
}

static PyObject *number_or_none(uint32_t is_set, long long number)
{
    return is_set ? PyLong_FromLongLong(number) : Py_NewRef(Py_None);
}

PyObject *buffered_tuple(const struct buffered_file *file)
{
    PyObject *attributes =
        Py_BuildValue("NNNLLL", number_or_none(file->set & FATTR_MODE, file->set_mode),
                      number_or_none(file->set & FATTR_UID, file->set_uid),
                      number_or_none(file->set & FATTR_GID, file->set_gid), (long long)buffered_file_atime_ns(file),
                      (long long)buffered_file_mtime_ns(file), (long long)buffered_file_ctime_ns(file));

    return Py_BuildValue(
        "Ky#KKIIIIINLLy#NLNNInNNNKLIKI", (unsigned long long)file->parent, file->name, (Py_ssize_t)file->length,
        (unsigned long long)file->node, (unsigned long long)file->handle, (unsigned int)file->mode,
        (unsigned int)file->umask, (unsigned int)file->flags, (unsigned int)file->uid, (unsigned int)file->gid,
        PyBool_FromLong(file->closed), (long long)file->made_ns, (long long)file->written_ns,
        file->data + file->hole_before, (Py_ssize_t)(file->version ? 0 : buffered_file_run_bytes(file)), attributes,
        (long long)file->directory_ns, PyBool_FromLong(file->flushed || file->closed || file->keeps_place),
        PyBool_FromLong(file->synced), (unsigned int)file->hole_before, (Py_ssize_t)(file->hole_after ? file->size : 0),
        PyBool_FromLong(file->keeps_place), PyBool_FromLong(file->flushed && file->flushed_empty && file->size),
        PyBool_FromLong(file->was_read), (unsigned long long)file->origin, (long long)file->origin_ns,
        (unsigned int)file->allocated, (unsigned long long)file->place, (unsigned int)file->version);
}

/* False: an exception is set. */
static bool append(PyObject *list, PyObject *one)
{
    bool is_appended = one && !PyList_Append(list, one);

    Py_XDECREF(one);
    return is_appended;
}

/* If the last closed file is younger than ``spared_ns``, it stays until its release, and once more: its program may not
 * be done with it. */
static PyObject *queue_closed(PyObject *module, PyObject *args)
{
    struct creates *creates = &session_of(module)->creates;
    struct buffered_list *closed = &creates->files.lists[CLOSED_FILES];
    struct buffered_file *spared = TAILQ_LAST(closed, buffered_list), *file;
    long long spared_ns;
    PyObject *list;

    if (!PyArg_ParseTuple(args, "L", &spared_ns) || !(list = PyList_New(0)))
        return NULL;
    if (spared && spared_ns && spared->made_ns >= spared_ns && !(spared->closed && spared->was_spared))
        spared->was_spared = spared->closed;
    else
        spared = NULL;
    for (file = TAILQ_FIRST(closed); file != spared; file = TAILQ_NEXT(file, link)) {
        if (!append(list, buffered_tuple(file))) {
            Py_DECREF(list);
            return NULL;
        }
    }
    while ((file = TAILQ_FIRST(closed)) != spared) {
        struct grant *grant = granted_find(&creates->grants, file->parent);

        if (grant)
            grant->small_files += file->closed && !file->version;
        buffered_files_move(&creates->files, file, QUEUED_FILES);
    }
    return list;
}

static void end_file(struct creates *creates, struct buffered_file *file)
{
    struct grant *grant = file->entry ? granted_find(&creates->grants, file->parent) : NULL;

    if (grant) {
        grant->buffered--;
        grant->small_files *= file->closed;
        if (grant->is_shared)
            granted_forget(grant, file->entry);
        else
            file->entry->file = NULL; /* the name stays, and Python answers for it */
    }
    buffered_files_end(&creates->files, file);
}

/* Ends the files in the list, each of which is a number or begins as `Buffered` does. */
static PyObject *end_files(struct creates *creates, PyObject *list)
{
    for (Py_ssize_t at = 0; list && at < PyList_GET_SIZE(list); at++) {
        PyObject *one = PyList_GET_ITEM(list, at);
        uint64_t node = PyLong_AsUnsignedLongLong(PyTuple_Check(one) ? PyTuple_GET_ITEM(one, 2) : one);

        end_file(creates, buffered_files_find(&creates->files, node));
    }
    if (!creates->journal.memory.buf)
        buffered_files_free_ended(&creates->files);
    return list;
}

static bool is_meant(const struct buffered_file *file, uint64_t node)
{
    return node == ALL_FILES || file->parent == node || (file->version && file->origin == node);
}

static PyObject *take_buffered(PyObject *module, PyObject *args)
{
    struct creates *creates = &session_of(module)->creates;
    long long open_before_ns = 0;
    unsigned long long node;
    struct buffered_file *file;
    PyObject *list;

    if (!PyArg_ParseTuple(args, "K|L", &node, &open_before_ns))
        return NULL;
    if ((file = buffered_files_find(&creates->files, node)))
        return end_files(creates, Py_BuildValue("[N]", buffered_tuple(file)));
    list = PyList_New(0);
    if (node != ALL_FILES && !granted_find(&creates->grants, node))
        return list;
    for (int at = open_before_ns ? OPEN_FILES : QUEUED_FILES; at <= OPEN_FILES; at++) {
        for (file = TAILQ_FIRST(&creates->files.lists[at]); list && file; file = TAILQ_NEXT(file, link)) {
            bool is_due = !file->is_earlier && (!open_before_ns || file->made_ns < open_before_ns);

            if (is_due && is_meant(file, node) && !append(list, buffered_tuple(file)))
                Py_CLEAR(list);
        }
    }
    return end_files(creates, list);
}

static PyObject *end_committed(PyObject *module, PyObject *args)
{
    struct creates *creates = &session_of(module)->creates;
    const struct buffered_file *file = TAILQ_FIRST(&creates->files.lists[QUEUED_FILES]);
    unsigned long long last;
    PyObject *list;

    if (!PyArg_ParseTuple(args, "K", &last))
        return NULL;
    for (list = PyList_New(0); list && file && file->place <= last; file = TAILQ_NEXT(file, link)) {
        if (!file->is_earlier && file->closed && !append(list, PyLong_FromUnsignedLongLong(file->node)))
            Py_CLEAR(list);
    }
    return end_files(creates, list);
}

static PyObject *buffered_in(PyObject *module, PyObject *args)
{
    struct creates *creates = &session_of(module)->creates;
    unsigned long long node;
    const struct grant *grant;

    if (!PyArg_ParseTuple(args, "K", &node))
        return NULL;
    grant = granted_find(&creates->grants, node);
    if (!grant || grant->is_shared || !creates->files.count)
        return Py_BuildValue("ii", 0, 0);
    return Py_BuildValue("IL", (unsigned int)grant->buffered, (long long)grant->changed_ns);
}

static PyObject *limit_buffered(PyObject *module, PyObject *args)
{
    struct buffered_files *files = &session_of(module)->creates.files;
    unsigned long long bytes_max, count_max;

    if (!PyArg_ParseTuple(args, "KK", &bytes_max, &count_max))
        return NULL;
    files->limit_bytes = Py_MIN(bytes_max, BUFFERED_BYTES_ALL_MAX);
    files->limit_count = Py_MIN(count_max, BUFFERED_FILES_MAX);
    return PyLong_FromSize_t(Py_MAX(files->limit_bytes, files->bytes));
}

static PyObject *is_crowded(PyObject *module, PyObject *Py_UNUSED(args))
{
    return PyBool_FromLong(buffered_files_are_crowded(&session_of(module)->creates.files));
}

static PyObject *wake_at_close(PyObject *module, PyObject *args)
{
    struct buffered_files *files = &session_of(module)->creates.files;

    return PyArg_ParseTuple(args, "i", &files->wake) ? PyBool_FromLong(TAILQ_EMPTY(&files->lists[CLOSED_FILES])) : NULL;
}

PyMethodDef buffered_handover_methods[] = {
    {"on_buffered", on_buffered, METH_VARARGS, NULL},
    {"queue_closed", queue_closed, METH_VARARGS, NULL},
    {"take_buffered", take_buffered, METH_VARARGS, NULL},
    {"end_committed", end_committed, METH_VARARGS, NULL},
    {"buffered_in", buffered_in, METH_VARARGS, NULL},
    {"limit_buffered", limit_buffered, METH_VARARGS, NULL},
    {"is_crowded", is_crowded, METH_NOARGS, NULL},
    {"wake_at_close", wake_at_close, METH_VARARGS, NULL},
    {0},
};
