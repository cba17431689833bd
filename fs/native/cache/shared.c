#include "cache/shared.h"

#include <time.h>

#include "core/session.h"
#include "create/granted.h"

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

/* The same rule as SharedInodes.stat(). False: the leader has to be asked. */
static bool advance(struct shared_directory *directory, double before_s)
{
    long long least_ns, most_ns, now_ns;
    struct timespec wall;
    double after_s;

    if (!directory->stats_left || clock_gettime(CLOCK_REALTIME, &wall))
        return false;
    after_s = lease_now_s();
    if (after_s > directory->until_s)
        return false;
    least_ns = directory->leader_ns + (long long)((before_s - directory->received_s) * 1e9);
    most_ns = directory->leader_ns + (long long)((after_s - directory->sent_s) * 1e9);
    now_ns = Py_MAX(wall.tv_sec * NS + wall.tv_nsec, least_ns);
    now_ns = Py_MIN(now_ns, most_ns);
    directory->shown_ns = Py_MAX(now_ns, directory->shown_ns + 1);
    directory->stats_left--;
    directory->attr.mtime = directory->attr.ctime = (uint64_t)(directory->shown_ns / NS);
    directory->attr.mtimensec = directory->attr.ctimensec = (uint32_t)(directory->shown_ns % NS);
    return true;
}

bool answer_shared_getattr(struct session *session, struct request *request)
{
    struct shared_directory *directory = shared_find(session, request, request->header.nodeid);

    assert_held(&session->records.lock);
    if (!directory || !advance(directory, request->now_s))
        return false;
    request->reply.attr.attr = directory->attr;
    return reply_with(request, &request->reply.attr, sizeof request->reply.attr);
}

void shared_count_entry(struct session *session, uint64_t node, int change)
{
    struct shared_directory *directory = find(session, node);

    if (!directory)
        return;
    mutex_lock(&session->records.lock);
    directory->attr.size += change;
    mutex_unlock(&session->records.lock);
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

    if (!PyArg_ParseTuple(args, "Ky#p(Lddd)LI", &node, &attributes, &size, &is_bare, &given.leader_ns, &given.sent_s,
                          &given.received_s, &given.until_s, &given.shown_ns, &given.stats_left))
        return NULL;
    if (size != sizeof given.attr || given.shown_ns < 0 || find(session, node))
        return PyErr_Format(PyExc_ValueError, "a directory that is not offered, a struct fuse_attr, and a time");
    given.node = node;
    given.is_bare = is_bare;
    memcpy(&given.attr, attributes, sizeof given.attr);
    grant = granted_find(&session->creates.grants, node);
    given.attr.size += grant ? grant->buffered : 0; /* Python does not know of these files */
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
    state = Py_BuildValue("LI", directory->shown_ns, directory->stats_left);
    free(directory);
    return state;
}

PyMethodDef shared_methods[] = {
    {"offer_shared", offer_shared, METH_VARARGS, NULL},
    {"withdraw_shared", withdraw_shared, METH_O, NULL},
    {0},
};
