#include "create/buffered_handover.h"

#include "core/session.h"
#include "create/concerned.h"
#include "create/granted.h"

void hand_over_concerned(struct session *session, const struct request *request)
{
    struct creates *creates = &session->creates;
    uint64_t node;
    struct grant *grant;
    struct buffered_file *file;
    PyObject *done;

    if ((!creates->grants.count && !creates->files.count) || !concerned(session, request, &node))
        return;
    grant = granted_find(&creates->grants, node);
    file = buffered_files_find(&creates->files, node);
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

/* --- functions for Python ----------------------------------------------------------------------------------------- */

static PyObject *on_buffered(PyObject *module, PyObject *args)
{
    PyObject *take;

    if (!PyArg_ParseTuple(args, "O", &take))
        return NULL;
    Py_XSETREF(session_of(module)->creates.taker, Py_NewRef(take));
    Py_RETURN_NONE;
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
        "Ky#KKIIIIINLLy#NLNNInNNNKLI", (unsigned long long)file->parent, file->name, (Py_ssize_t)file->length,
        (unsigned long long)file->node, (unsigned long long)file->handle, (unsigned int)file->mode,
        (unsigned int)file->umask, (unsigned int)file->flags, (unsigned int)file->uid, (unsigned int)file->gid,
        PyBool_FromLong(file->closed), (long long)file->made_ns, (long long)file->written_ns,
        file->data ? file->data + file->hole_before : "", (Py_ssize_t)buffered_file_run_bytes(file), attributes,
        (long long)file->directory_ns, PyBool_FromLong(file->flushed || file->closed || file->keeps_place),
        PyBool_FromLong(file->synced), (unsigned int)file->hole_before, (Py_ssize_t)(file->hole_after ? file->size : 0),
        PyBool_FromLong(file->keeps_place), PyBool_FromLong(file->flushed && file->flushed_empty && file->size),
        PyBool_FromLong(file->was_read), (unsigned long long)file->origin, (long long)file->origin_ns,
        (unsigned int)file->allocated);
}

/* Appends the file to the list, and removes it here. False: an exception is set, and the file stays. */
static bool hand_over(struct creates *creates, PyObject *list, struct buffered_file *file)
{
    struct grant *grant = granted_find(&creates->grants, file->parent);
    PyObject *one = buffered_tuple(file);
    bool is_appended = one && !PyList_Append(list, one);

    Py_XDECREF(one);
    if (!is_appended)
        return false;
    if (grant)
        grant->small_files = file->closed ? grant->small_files + 1 : 0;
    if (grant && grant->is_shared && file->entry) {
        grant->buffered--;
        granted_forget(grant, file->entry);
    } else if (file->entry) {
        file->entry->file = NULL; /* the name stays, and Python answers for it */
    }
    creates->kept.is_behind = true;
    buffered_files_remove(&creates->files, file);
    return true;
}

static bool is_meant(const struct buffered_file *file, uint64_t node)
{
    return node == ALL_FILES || file->node == node || file->parent == node;
}

/* The closed files in their order, at most the given number. If open files are taken by their age, a
 * young one that was closed last stays until its release, and once more: its program may not be done with it. */
static bool hand_over_closed(struct creates *creates, PyObject *list, Py_ssize_t limit, int64_t before_ns)
{
    struct buffered_file *last = TAILQ_LAST(&creates->files.closed, buffered_list);

    if (last && !(last->closed && last->was_spared) && before_ns && last->made_ns >= before_ns) {
        last->was_spared = last->closed;
        last = TAILQ_PREV(last, buffered_list, link);
    }
    for (bool is_done = !last; !is_done && PyList_GET_SIZE(list) < limit;) {
        struct buffered_file *file = TAILQ_FIRST(&creates->files.closed);

        is_done = file == last;
        if (!hand_over(creates, list, file))
            return false;
    }
    return true;
}

/* The open files that are meant, and were created before the given time. */
static bool hand_over_open(struct creates *creates, PyObject *list, uint64_t node, int64_t before_ns)
{
    for (struct buffered_file *file = TAILQ_FIRST(&creates->files.open), *next; file; file = next) {
        next = TAILQ_NEXT(file, link);
        if (is_meant(file, node) && file->made_ns < before_ns && !hand_over(creates, list, file))
            return false;
    }
    return true;
}

static PyObject *take(struct creates *creates, uint64_t node, Py_ssize_t closed_max, int64_t open_before_ns)
{
    PyObject *list = PyList_New(0);

    if (list && !(hand_over_closed(creates, list, closed_max, open_before_ns) &&
                  hand_over_open(creates, list, node, open_before_ns)))
        Py_CLEAR(list);
    return list;
}

static PyObject *take_buffered(PyObject *module, PyObject *args)
{
    unsigned long long node;

    return PyArg_ParseTuple(args, "K", &node) ? take(&session_of(module)->creates, node, PY_SSIZE_T_MAX, INT64_MAX)
                                              : NULL;
}

static PyObject *take_closed(PyObject *module, PyObject *args)
{
    Py_ssize_t limit;
    long long before_ns;

    return PyArg_ParseTuple(args, "nL", &limit, &before_ns)
               ? take(&session_of(module)->creates, ALL_FILES, limit, before_ns)
               : NULL;
}

PyMethodDef buffered_handover_methods[] = {
    {"on_buffered", on_buffered, METH_VARARGS, NULL},
    {"take_buffered", take_buffered, METH_VARARGS, NULL},
    {"take_closed", take_closed, METH_VARARGS, NULL},
    {0},
};
