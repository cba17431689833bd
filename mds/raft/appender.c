/* Writes and syncs batches of the log without the interpreter lock. mds/raft/journal_files.py has the interface. */
#include <Python.h>

#include <errno.h>
#include <semaphore.h>
#include <stdatomic.h>
#include <stdbool.h>
#include <sys/eventfd.h>
#include <unistd.h>

struct job {
    PyObject *opener; /* returns the descriptor; NULL: that is known */
    int descriptor;
    PyObject *data; /* bytes */
    long long offset;
    Py_ssize_t zero_bytes;
};

struct appender {
    PyObject ob_base;
    PyObject *sync; /* replaces fdatasync; or NULL */
    int written; /* an eventfd */
    sem_t work; /* posted once for each submitted job, and to stop */
    /* While this is set, the job belongs to the thread that does it. It stays set after a failure. */
    atomic_bool is_busy;
    struct job job;
};

/* --- without the interpreter lock; each returns 0 or an errno ---------------------------------------------------- */

static int write_all(int descriptor, const char *data, size_t size, off_t offset)
{
    for (size_t done = 0; done < size;) {
        ssize_t count = pwrite(descriptor, data + done, size - done, offset + (off_t)done);

        if (count > 0)
            done += (size_t)count;
        else if (count == 0 || errno != EINTR)
            return count ? errno : EIO;
    }
    return 0;
}

/* Leaves none if they do not all fit: that space is for the log itself. */
static int write_zeros(int descriptor, size_t size, off_t offset)
{
    static char zeros[1 << 16];
    int error = 0;

    for (size_t done = 0; done < size && !error; done += sizeof zeros)
        error = write_all(descriptor, zeros, Py_MIN(size - done, sizeof zeros), offset + (off_t)done);
    if (error == ENOSPC || error == EDQUOT || error == EFBIG)
        return ftruncate(descriptor, offset) ? errno : 0;
    return error;
}

static int write_job(const struct job *job, bool syncs)
{
    Py_ssize_t size = PyBytes_GET_SIZE(job->data);
    int error = write_all(job->descriptor, PyBytes_AS_STRING(job->data), (size_t)size, job->offset);

    if (!error)
        error = write_zeros(job->descriptor, (size_t)job->zero_bytes, job->offset + size);
    if (!error && syncs && TEMP_FAILURE_RETRY(fdatasync(job->descriptor)))
        error = errno;
    return error;
}

/* --- these take the lock only to call Python or to raise; false: an exception is set ----------------------------- */

static bool call_opener(struct job *job, PyThreadState *thread)
{
    PyEval_RestoreThread(thread);
    PyObject *result = PyObject_CallNoArgs(job->opener);

    job->descriptor = result ? PyObject_AsFileDescriptor(result) : -1;
    Py_XDECREF(result);
    Py_CLEAR(job->opener);
    PyEval_SaveThread();
    return job->descriptor >= 0;
}

static bool do_job(struct appender *self, PyThreadState *thread)
{
    if (self->job.opener && !call_opener(&self->job, thread))
        return false;
    int error = write_job(&self->job, !self->sync);

    if (error || self->sync) {
        PyEval_RestoreThread(thread);
        errno = error;
        PyObject *result =
            error ? PyErr_SetFromErrno(PyExc_OSError) : PyObject_CallFunction(self->sync, "i", self->job.descriptor);
        bool has_failed = !result;

        Py_XDECREF(result);
        PyEval_SaveThread();
        if (has_failed)
            return false;
    }
    atomic_store(&self->is_busy, false);
    return true;
}

/* --- with the lock ----------------------------------------------------------------------------------------------- */

static bool take_job(struct appender *self, PyObject *arguments)
{
    struct job job = {0};
    PyObject *file;

    if (!PyArg_ParseTuple(arguments, "OSLn", &file, &job.data, &job.offset, &job.zero_bytes))
        return false;
    if (PyCallable_Check(file))
        job.opener = file;
    else if (!PyArg_Parse(file, "i", &job.descriptor))
        return false;
    if (job.zero_bytes < 0 || atomic_load(&self->is_busy)) {
        PyErr_SetString(PyExc_AssertionError, "a negative size, or the last write is under way or has failed");
        return false;
    }
    Py_XINCREF(job.opener);
    Py_INCREF(job.data);
    Py_XDECREF(self->job.data);
    self->job = job;
    atomic_store(&self->is_busy, true);
    return true;
}

static PyObject *appender_write(struct appender *self, PyObject *arguments)
{
    if (!take_job(self, arguments))
        return NULL;
    PyThreadState *thread = PyEval_SaveThread();
    bool is_done = do_job(self, thread);

    PyEval_RestoreThread(thread);
    return is_done ? Py_NewRef(Py_None) : NULL;
}

static PyObject *appender_submit(struct appender *self, PyObject *arguments)
{
    if (!take_job(self, arguments))
        return NULL;
    sem_post(&self->work);
    Py_RETURN_NONE;
}

static PyObject *appender_serve(struct appender *self, PyObject *Py_UNUSED(none))
{
    PyThreadState *thread = PyEval_SaveThread();

    while (!TEMP_FAILURE_RETRY(sem_wait(&self->work)) && atomic_load(&self->is_busy) && do_job(self, thread))
        eventfd_write(self->written, 1);
    PyEval_RestoreThread(thread);
    return PyErr_Occurred() ? NULL : Py_NewRef(Py_None);
}

static PyObject *appender_stop(struct appender *self, PyObject *Py_UNUSED(none))
{
    sem_post(&self->work);
    Py_RETURN_NONE;
}

static PyObject *appender_take_written(struct appender *self, PyObject *Py_UNUSED(none))
{
    eventfd_t count;

    return PyBool_FromLong(!eventfd_read(self->written, &count) && !atomic_load(&self->is_busy));
}

static PyObject *appender_fileno(struct appender *self, PyObject *Py_UNUSED(none))
{
    return PyLong_FromLong(self->written);
}

static PyObject *appender_new(PyTypeObject *type, PyObject *arguments, PyObject *Py_UNUSED(keywords))
{
    PyObject *sync;

    if (!PyArg_ParseTuple(arguments, "O", &sync))
        return NULL;
    struct appender *self = (struct appender *)type->tp_alloc(type, 0);

    if (!self)
        return NULL;
    self->sync = sync == Py_None ? NULL : Py_NewRef(sync);
    sem_init(&self->work, 0, 0);
    self->written = eventfd(0, EFD_CLOEXEC | EFD_NONBLOCK);
    if (self->written < 0) {
        PyErr_SetFromErrno(PyExc_OSError);
        Py_CLEAR(self);
    }
    return (PyObject *)self;
}

/* A thread that hangs in a write keeps its reference, and so the bytes and the eventfd. */
static void appender_free(struct appender *self)
{
    if (self->written >= 0)
        close(self->written);
    sem_destroy(&self->work);
    Py_XDECREF(self->sync);
    Py_XDECREF(self->job.opener);
    Py_XDECREF(self->job.data);
    Py_TYPE(self)->tp_free(self);
}

static PyMethodDef methods[] = {
    {"write", (PyCFunction)appender_write, METH_VARARGS, NULL},
    {"submit", (PyCFunction)appender_submit, METH_VARARGS, NULL},
    {"serve", (PyCFunction)appender_serve, METH_NOARGS, NULL},
    {"stop", (PyCFunction)appender_stop, METH_NOARGS, NULL},
    {"take_written", (PyCFunction)appender_take_written, METH_NOARGS, NULL},
    {"fileno", (PyCFunction)appender_fileno, METH_NOARGS, NULL},
    {NULL, NULL, 0, NULL},
};

static PyTypeObject appender_type = {
    PyVarObject_HEAD_INIT(NULL, 0).tp_name = "_appender.Appender",
    .tp_basicsize = sizeof(struct appender),
    .tp_flags = Py_TPFLAGS_DEFAULT,
    .tp_new = appender_new,
    .tp_dealloc = (destructor)appender_free,
    .tp_methods = methods,
};

static struct PyModuleDef definition = {PyModuleDef_HEAD_INIT, .m_name = "_appender", .m_size = -1};

PyMODINIT_FUNC PyInit__appender(void)
{
    PyObject *module = PyModule_Create(&definition);

    if (module && PyModule_AddType(module, &appender_type))
        Py_CLEAR(module);
    return module;
}
