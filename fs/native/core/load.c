#include <Python.h>

#include "core/load.h"

#include <sys/timerfd.h>

#include "core/hash_table.h"
#include "core/session.h"
#include "core/users.h"

#define CGROUP_BYTES 8192
#define REREAD_S 2.0 /* a thread may be moved to another cgroup, and its number may be used again */
#define UNREAD_S 1.0 /* after this time a thread counts for its user, until its cgroup is known */
#define CALLER_IDLE_S 10.0
#define GROUP_IDLE_S 30.0
#define MAPPER_IDLE_S 3600.0 /* stores make no request. It holds for half of the groups, to leave room for new ones */
#define READER_STACK_BYTES (256 << 10)

/* The flags of open(2), if the request has them; otherwise 0. */
static uint32_t open_flags(const struct request *request)
{
    struct fuse_read_in transfer; /* a WRITE has its size and these flags in the same places */
    struct fuse_open_in opening;
    uint32_t opcode = request->header.opcode;

    if (opcode == FUSE_OPEN && request_argument(request, &opening, sizeof opening))
        return opening.flags;
    if ((opcode == FUSE_READ || opcode == FUSE_WRITE) && request_argument(request, &transfer, sizeof transfer))
        return transfer.flags;
    return 0;
}

/* Written bytes cost a change when they are committed: by an fsync, by a close, or in the call itself. The last shows
 * only afterwards, so the next write pays for it. The close of a new file is part of its create. */
static struct cost cost_of(struct load *load, struct caller *caller, const struct request *request)
{
    uint64_t node = request->header.nodeid;
    uint32_t opcode = request->header.opcode;
    struct written *written = &load->written[node % WRITTEN_MAX];
    bool is_own = written->node == node && written->writer &&
                  (written->writer == caller || (caller->group && written->writer->group == caller->group));
    bool is_change = request->kind->changes;
    struct fuse_read_in transfer;
    struct cost cost = {0};

    if ((opcode == FUSE_READ || opcode == FUSE_WRITE) && request_argument(request, &transfer, sizeof transfer))
        cost.amounts[OF_BYTES] = transfer.size;
    if (opcode == FUSE_WRITE) {
        is_change = written->node == node && written->is_committed;
        *written = (struct written){node, caller, false};
    } else if (opcode == FUSE_FSYNC || opcode == FUSE_FLUSH) {
        cost.closes_new_file = opcode == FUSE_FLUSH && caller->has_created;
        caller->has_created &= opcode != FUSE_FLUSH;
        is_change = opcode == FUSE_FSYNC || (is_own && !cost.closes_new_file);
        if (is_own)
            *written = (struct written){0};
    } else if (opcode == FUSE_CREATE || (opcode == FUSE_OPEN && open_flags(request) & O_TRUNC)) {
        is_change = caller->has_created = true;
    }
    cost.amounts[OF_CHANGES] = is_change;
    return cost;
}

static struct group *group_of(struct load *load, uint32_t uid, const char *cgroup)
{
    uint64_t hash = hash_of_name(uid, cgroup, strlen(cgroup));
    struct group *unused = NULL;

    for (struct group *one = load->groups + 1; one < load->groups + LOAD_GROUPS; one++) {
        if (one->cgroup && one->hash == hash && one->uid == uid && !strcmp(one->cgroup, cgroup))
            return one;
        if (!one->cgroup && !unused)
            unused = one;
    }
    if (unused)
        *unused = (struct group){.cgroup = strdup(cgroup), .hash = hash, .uid = uid};
    return unused && unused->cgroup ? unused : load->groups;
}

static void join(struct load *load, struct caller *caller, const char *cgroup)
{
    struct group *group = group_of(load, caller->uid, cgroup);

    group->counts.calls += caller->counts.calls;
    group->counts.changes += caller->counts.changes;
    group->counts.read_bytes += caller->counts.read_bytes;
    group->counts.written_bytes += caller->counts.written_bytes;
    group->counts.waited_s += caller->counts.waited_s;
    group->may_map |= caller->may_map;
    group->used_s = lease_now_s();
    caller->counts = (struct counts){0};
    caller->group = group;
}

static struct counts *counts_of(struct caller *caller, double now_s)
{
    caller->used_s = now_s;
    if (!caller->group)
        return &caller->counts;
    caller->group->used_s = now_s;
    return &caller->group->counts;
}

static struct caller *caller_of(struct load *load, uint32_t thread, uint32_t uid, double now_s)
{
    struct caller *set = load->callers[(thread ? thread : uid) % LOAD_SETS], *found = set;

    for (struct caller *one = set; one < set + LOAD_WAYS; one++) {
        if (one->used_s > 0 && one->thread == thread && one->uid == uid) {
            found = one;
            if (now_s - one->used_s < CALLER_IDLE_S)
                return one;
            break;
        }
        if (one->used_s < found->used_s)
            found = one;
    }
    if (found->used_s > 0 && !found->group)
        join(load, found, "");
    *found = (struct caller){.thread = thread, .uid = uid};
    if (!found->thread) /* the thread is in another PID namespace, or is the kernel's own */
        join(load, found, "");
    return found;
}

/* The caller for which the file's written-back pages count. NULL: no user of the file is known. */
static struct caller *mapper_of(struct load *load, uint64_t node)
{
    struct user *set = users_of(load, MAY_MAP, node), *last = NULL;
    struct caller *mapper;

    for (struct user *one = set; one < set + LOAD_WAYS; one++)
        if (one->node == node && one->at_s > (last ? last->at_s : 0))
            last = one;
    if (!last || !user_group(last))
        return last && last->caller->thread == last->thread ? last->caller : NULL;
    mapper = &load->mappers[last->group - load->groups];
    mapper->group = last->group;
    return mapper;
}

/* The user of the thread's last request; root if it has made none. */
static uint32_t uid_of(const struct load *load, uint32_t thread)
{
    const struct caller *set = load->callers[thread % LOAD_SETS], *last = NULL;

    for (const struct caller *one = set; one < set + LOAD_WAYS; one++)
        if (one->thread == thread && (!last || one->used_s > last->used_s))
            last = one;
    return last ? last->uid : 0;
}

static struct caller *payer_of(struct load *load, const struct request *request)
{
    const struct fuse_in_header *header = &request->header;
    struct caller *caller = request_writes_back(request) ? mapper_of(load, header->nodeid) : NULL;
    struct fuse_ioctl_in asked;

    if (caller)
        return caller;
    caller = caller_of(load, header->pid, header->uid, request->now_s);
    caller->used_s = request->now_s;
    if (header->opcode == FUSE_IOCTL && header->pid && !header->uid &&
        request_argument(request, &asked, sizeof asked) && asked.cmd == FOR_THREAD_IOCTL) {
        caller->served = (uint32_t)asked.arg;
        user_note(load, USES_BYTES, header->nodeid, caller, 0); /* its open was for that job, too */
    }
    if (caller->served)
        return caller_of(load, caller->served, uid_of(load, caller->served), request->now_s);
    if ((open_flags(request) & O_ACCMODE) == O_RDWR) {
        user_note(load, MAY_MAP, header->nodeid, caller, request->now_s);
        *(caller->group ? &caller->group->may_map : &caller->may_map) = true;
    }
    return caller;
}

static struct begun *set_of(struct load *load, uint64_t unique)
{
    return load->begun[unique / 2 % LOAD_SETS]; /* the kernel counts in steps of two */
}

static bool is_of_program(uint32_t opcode)
{
    return opcode != FUSE_FORGET && opcode != FUSE_BATCH_FORGET && opcode != FUSE_INTERRUPT && opcode != FUSE_RELEASE &&
           opcode != FUSE_RELEASEDIR;
}

struct caller *load_request(struct load *load, const struct request *request, struct cost *cost)
{
    const struct fuse_in_header *header = &request->header;
    struct begun *set = set_of(load, header->unique), *slot = set;
    struct caller *caller;
    struct counts *counts;

    assert_held(&load->lock);
    if (!is_of_program(header->opcode))
        return NULL;
    caller = payer_of(load, request);
    *cost = cost_of(load, caller, request);
    if (caller->thread && request->now_s - caller->asked_s > REREAD_S && load->unread_count < UNREAD_MAX) {
        caller->asked_s = request->now_s;
        caller->is_ending = false; /* the thread has outlived the signal, or its number is used again */
        load->unread[load->unread_count++] = caller;
        pthread_cond_signal(&load->has_unread);
    }
    counts = counts_of(caller, request->now_s);
    counts->calls++;
    counts->changes += cost->amounts[OF_CHANGES];
    counts->written_bytes += header->opcode == FUSE_WRITE ? cost->amounts[OF_BYTES] : 0;
    for (int way = 1; way < LOAD_WAYS && slot->at_s > 0; way++)
        if (set[way].at_s < slot->at_s)
            slot = &set[way];
    *slot = (struct begun){header->unique, request->now_s, caller,
                           header->opcode == FUSE_READ ? cost->amounts[OF_BYTES] : 0};
    return caller;
}

static void end_request(struct load *load, struct begun *begun, size_t size, double now_s)
{
    struct counts *counts = counts_of(begun->caller, now_s);
    const struct group *group = begun->caller->group;
    size_t read_bytes = Py_MIN(size, begun->read_bytes);

    counts->waited_s += now_s - begun->at_s;
    counts->read_bytes += read_bytes;
    begun->at_s = 0;
    /* The caps were charged for all that it asked for. */
    load->caps[0][OF_BYTES].balance += (double)(begun->read_bytes - read_bytes);
    for (size_t i = 0; group && i < GROUP_CAPS; i++)
        if (group->caps[i])
            load->caps[group->caps[i]][OF_BYTES].balance += (double)(begun->read_bytes - read_bytes);
}

void load_reply(struct load *load, uint64_t unique, size_t size)
{
    struct begun *set = set_of(load, unique);
    double now_s;

    if (!load->is_on || !unique)
        return;
    now_s = lease_now_s();
    mutex_lock(&load->lock);
    for (struct begun *one = set; one < set + LOAD_WAYS; one++)
        if (one->unique == unique && one->at_s > 0) {
            end_request(load, one, size, now_s);
            break;
        }
    mutex_unlock(&load->lock);
}

/* Reads the thread's cgroup into ``text``, which is empty if the thread has ended, or /proc hides it. */
static void read_cgroup(uint32_t thread, char text[CGROUP_BYTES])
{
    ssize_t size = 0;
    int fd;

    (void)snprintf(text, CGROUP_BYTES, "/proc/%u/cgroup", thread);
    fd = open(text, O_RDONLY | O_CLOEXEC);
    if (fd >= 0) {
        size = read(fd, text, CGROUP_BYTES - 1);
        close(fd);
    }
    text[size > 0 ? size : 0] = 0;
}

/* The thread that reads cgroups. It lasts as long as the process, like ``load``: to wait for its end would be to wait
 * for /proc. */
static void *read_cgroups(void *argument)
{
    struct load *load = argument;
    char text[CGROUP_BYTES];

    pthread_setname_np(pthread_self(), "shoal-cgroups");
    mutex_lock(&load->lock);
    for (;;) {
        struct caller *caller;
        uint32_t thread;

        while (!load->unread_count)
            mutex_wait(&load->lock, &load->has_unread);
        caller = load->unread[--load->unread_count];
        thread = caller->thread;
        mutex_unlock(&load->lock);
        read_cgroup(thread, text);
        mutex_lock(&load->lock);
        if (caller->thread == thread && (*text || !caller->group))
            join(load, caller, text);
    }
    return NULL;
}

static PyObject *count_load(PyObject *module, PyObject *Py_UNUSED(args))
{
    struct load *load = &session_of(module)->device.load;
    pthread_t reader;

    if (load->is_on)
        Py_RETURN_NONE;
    if (load->timer < 0)
        load->timer = timerfd_create(CLOCK_BOOTTIME, TFD_NONBLOCK | TFD_CLOEXEC);
    if (load->timer < 0 || (errno = thread_start(&reader, READER_STACK_BYTES, read_cgroups, load)))
        return PyErr_SetFromErrno(PyExc_OSError);
    pthread_detach(reader);
    load->is_on = true;
    Py_RETURN_NONE;
}

static PyObject *count_reply(PyObject *module, PyObject *const *args, Py_ssize_t count)
{
    struct fuse_in_header header;
    Py_buffer view;
    size_t size = 0;

    if (count != 2 || !PyBytes_Check(args[0]) || PyBytes_GET_SIZE(args[0]) < (Py_ssize_t)sizeof header)
        return PyErr_Format(PyExc_TypeError, "expected a saved request and the result of its handler");
    memcpy(&header, PyBytes_AS_STRING(args[0]), sizeof header);
    if (header.opcode == FUSE_READ && args[1] != Py_None) {
        if (PyObject_GetBuffer(args[1], &view, PyBUF_SIMPLE))
            return NULL;
        size = (size_t)view.len;
        PyBuffer_Release(&view);
    }
    load_reply(&session_of(module)->device.load, header.unique, size);
    Py_RETURN_NONE;
}

static PyObject *count_commit(PyObject *module, PyObject *args)
{
    struct load *load = &session_of(module)->device.load;
    unsigned long long node;

    if (!PyArg_ParseTuple(args, "K", &node))
        return NULL;
    mutex_lock(&load->lock);
    load->written[node % WRITTEN_MAX].is_committed |= load->written[node % WRITTEN_MAX].node == node;
    mutex_unlock(&load->lock);
    Py_RETURN_NONE;
}

/* A request in progress may still refer to one of its callers. */
static void free_group(struct load *load, struct group *group)
{
    users_forget(load, group);
    load->mappers[group - load->groups].group = load->groups;
    for (size_t set = 0; set < LOAD_SETS; set++)
        for (size_t way = 0; way < LOAD_WAYS; way++)
            if (load->callers[set][way].group == group)
                load->callers[set][way].group = load->groups;
    free(group->cgroup);
    *group = (struct group){0};
}

/* Only this function frees a group, so the texts stay valid without the lock. */
static PyObject *take_load(PyObject *module, PyObject *Py_UNUSED(args))
{
    struct load *load = &session_of(module)->device.load;
    PyObject *rows = PyList_New(0);
    double now_s = lease_now_s();

    mutex_lock(&load->lock);
    for (unsigned i = 0; i < load->unread_count; i++)
        if (!load->unread[i]->group && now_s - load->unread[i]->asked_s > UNREAD_S)
            join(load, load->unread[i], "");
    for (unsigned number = 0; rows && number < LOAD_GROUPS; number++) {
        struct group *group = &load->groups[number], taken;
        const struct counts *counts = &taken.counts;
        double idle_s = group->may_map && number < LOAD_GROUPS / 2 ? MAPPER_IDLE_S : GROUP_IDLE_S;
        PyObject *row;

        if (group->cgroup && !group->counts.calls && now_s - group->used_s > idle_s && TAILQ_EMPTY(&load->held))
            free_group(load, group);
        if (!group->cgroup && !group->counts.calls)
            continue;
        taken = *group;
        group->counts = (struct counts){0};
        mutex_unlock(&load->lock);
        row = Py_BuildValue("IIy(KKKKd)", number, taken.uid, taken.cgroup, counts->calls, counts->changes,
                            counts->read_bytes, counts->written_bytes, counts->waited_s);
        if (!row || PyList_Append(rows, row))
            Py_CLEAR(rows);
        Py_XDECREF(row);
        mutex_lock(&load->lock);
    }
    mutex_unlock(&load->lock);
    return rows;
}

PyMethodDef load_methods[] = {
    {"count_load", count_load, METH_NOARGS, NULL},
    {"count_reply", (PyCFunction)(void (*)(void))count_reply, METH_FASTCALL, NULL},
    {"count_commit", count_commit, METH_VARARGS, NULL},
    {"take_load", take_load, METH_NOARGS, NULL},
    {0},
};
