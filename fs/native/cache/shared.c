#include "cache/shared.h"

#include "core/session.h"
#include "create/granted.h"

#define PAUSE_S 0.1 /* ends a run */
#define CHANGED_S 2.0 /* for so long after a change of the directory a run gets answers */
#define ANSWERS_MAX 256LL /* after one change */
#define LONG_RUN 8 /* changes */
#define CHANGERS 256

/* A thread's run of changes of names. No lock: threads that share a slot only get more answers, or fewer. */
static struct changer {
    _Atomic uint32_t thread, count;
    _Atomic double began_s, last_s;
} changers[CHANGERS];

static uint64_t shared_hash(const struct hash_link *link)
{
    return hash_of_node(((const struct shared_directory *)link)->node);
}

static struct shared_directory *find(const struct session *session, uint64_t node)
{
    struct hash_link *link = hash_table_chain(&session->shared, hash_of_node(node));

    while (link && ((struct shared_directory *)link)->node != node)
        link = link->next;
    return (struct shared_directory *)link;
}

struct shared_directory *shared_find(const struct session *session, const struct request *request, uint64_t node)
{
    struct shared_directory *directory = request->left_s > 0 ? find(session, node) : NULL;

    if (directory && directory->attr.uid == UNMAPPED_ID)
        return NULL; /* the owner depends on the caller (fs/vfs/outsiders.py) */
    return directory;
}

static bool goes_on(const struct changer *changer, uint32_t thread, double now_s)
{
    return changer->thread == thread && now_s - changer->last_s < PAUSE_S;
}

void shared_heard(const struct request *request)
{
    struct changer *changer = &changers[request->header.pid % CHANGERS];

    switch (request->header.opcode) {
    case FUSE_CREATE:
    case FUSE_MKNOD:
    case FUSE_MKDIR:
    case FUSE_SYMLINK:
    case FUSE_LINK:
    case FUSE_UNLINK:
    case FUSE_RMDIR:
    case FUSE_RENAME:
    case FUSE_RENAME2:
        if (!goes_on(changer, request->header.pid, request->now_s)) {
            changer->began_s = request->now_s;
            changer->count = 0;
        }
        changer->count += changer->count < LONG_RUN;
        changer->thread = request->header.pid;
        changer->last_s = request->now_s;
        break;
    case FUSE_OPENDIR:
        if (changer->thread == request->header.pid)
            changer->last_s = 0;
        break;
    default:
        break;
    }
}

static bool is_in_run(const struct request *request, double changed_s)
{
    const struct changer *changer = &changers[request->header.pid % CHANGERS];

    return goes_on(changer, request->header.pid, request->now_s) && changed_s >= changer->began_s &&
           request->now_s - changed_s < CHANGED_S;
}

/* False: all times up to that of the last change were shown. */
static bool advance(struct shared_directory *directory)
{
    if (directory->shown_ns + TIME_STEP_NS > directory->ctime_ns)
        return false;
    directory->shown_ns = Py_MAX(directory->shown_ns, directory->ctime_ns - ANSWERS_MAX * TIME_STEP_NS) + TIME_STEP_NS;
    directory->attr.mtime = directory->attr.ctime = (uint64_t)(directory->shown_ns / NS);
    directory->attr.mtimensec = directory->attr.ctimensec = (uint32_t)(directory->shown_ns % NS);
    return true;
}

bool answer_shared_getattr(struct session *session, struct request *request)
{
    struct shared_directory *directory = shared_find(session, request, request->header.nodeid);

    assert_held(&session->records.lock);
    if (!directory || !is_in_run(request, directory->changed_s) || !advance(directory))
        return false;
    request->reply.attr.attr = directory->attr;
    return reply_with(request, &request->reply.attr, sizeof request->reply.attr);
}

int64_t shared_count_entry(struct session *session, uint64_t node, int change, int64_t at_ns)
{
    struct shared_directory *directory = find(session, node);

    if (!directory)
        return at_ns;
    mutex_lock(&session->records.lock);
    directory->attr.size += change;
    directory->ctime_ns = at_ns = Py_MAX(at_ns, directory->ctime_ns + TIME_STEP_NS);
    directory->changed_s = lease_now_s();
    mutex_unlock(&session->records.lock);
    return at_ns;
}

/* --- functions for Python ----------------------------------------------------------------------------------------- */

static PyObject *offer_shared(PyObject *module, PyObject *args)
{
    struct session *session = session_of(module);
    struct shared_directory given = {0}, *directory;
    const struct grant *grant;
    unsigned long long node;
    const char *attributes;
    Py_ssize_t size;
    int is_bare;

    if (!PyArg_ParseTuple(args, "Ky#p(LLd)", &node, &attributes, &size, &is_bare, &given.ctime_ns, &given.shown_ns,
                          &given.changed_s))
        return NULL;
    if (size != sizeof given.attr || given.shown_ns < 0 || find(session, node))
        return PyErr_Format(PyExc_ValueError, "a directory that is not offered, a struct fuse_attr, and a time");
    given.node = node;
    given.is_bare = is_bare;
    memcpy(&given.attr, attributes, sizeof given.attr);
    grant = granted_find(&session->creates.grants, node);
    given.attr.size += grant && grant->is_shared ? grant->buffered : 0; /* Python does not know of these files */
    directory = malloc(sizeof given);
    if (!directory)
        Py_RETURN_NONE;
    *directory = given;
    if (!hash_table_add(&session->shared, &directory->link, shared_hash, &session->records.lock))
        free(directory);
    Py_RETURN_NONE;
}

static PyObject *withdraw_shared(PyObject *module, PyObject *number)
{
    struct session *session = session_of(module);
    uint64_t node = PyLong_AsUnsignedLongLong(number);
    struct shared_directory *directory = find(session, node);
    PyObject *state;

    if (PyErr_Occurred())
        return NULL;
    if (!directory)
        Py_RETURN_NONE;
    hash_table_remove(&session->shared, &directory->link, shared_hash, &session->records.lock);
    sections_wait_for(&session->replying, node);
    state = Py_BuildValue("LLd", directory->ctime_ns, directory->shown_ns, directory->changed_s);
    free(directory);
    return state;
}

static PyObject *is_in_long_run(PyObject *Py_UNUSED(module), PyObject *args)
{
    const struct changer *changer;
    unsigned int thread;

    if (!PyArg_ParseTuple(args, "I", &thread))
        return NULL;
    changer = &changers[thread % CHANGERS];
    return PyBool_FromLong(goes_on(changer, thread, lease_now_s()) && changer->count >= LONG_RUN);
}

PyMethodDef shared_methods[] = {
    {"is_in_long_run", is_in_long_run, METH_VARARGS, NULL},
    {"offer_shared", offer_shared, METH_VARARGS, NULL},
    {"withdraw_shared", withdraw_shared, METH_O, NULL},
    {0},
};
