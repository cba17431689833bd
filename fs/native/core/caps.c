#include <Python.h>

#include "core/caps.h"

#include <sys/timerfd.h>

#include "core/askers.h"
#include "core/bucket.h"
#include "core/load.h"
#include "core/reply.h"
#include "core/session.h"
#include "core/users.h"

#define AT_ONCE_S 1e-9
#define CREDIT_S 1.0
#define UNKNOWN_S 0.02 /* for how long a new thread waits for its cgroup to be read */
#define IN_USE_S 3.0 /* time after a request: a program that waits for a lock, or reads cached pages, sends none */
#define THREADS_LISTED_MAX 256
#define HELD_S_MAX 20.0 /* Linux may be set to end the mount, or to panic, when a request takes minutes */
#define HELD_BYTES_MAX (128u << 20)
#define HELD_READS_MAX 512 /* at 576 the kernel ends the readahead of all programs: see fs/fuse/raw_handlers.py */

struct charge {
    struct caller *caller;
    struct cost cost;
    bool awaits_change; /* it waits for room for the next change of its thread */
    bool must_pass;
};

struct held {
    TAILQ_ENTRY(held) link;
    struct charge charge;
    struct fuse_in_header header;
    double until_s;
    size_t size;
    char body[];
};

void caps_init(struct load *load)
{
    mutex_init(&load->lock);
    pthread_cond_init(&load->has_unread, NULL);
    TAILQ_INIT(&load->held);
    load->timer = -1;
}

static void look_again(struct load *load, double now_s, double after_s)
{
    bool is_empty = TAILQ_EMPTY(&load->held);

    load->due_s = is_empty ? 0 : now_s + after_s;
    timerfd_settime(load->timer, 0, &(struct itimerspec){.it_value.tv_nsec = is_empty ? 0 : 1 + (long)(after_s * 1e9)},
                    NULL);
}

static bool is_spared(const struct load *load, uint64_t node)
{
    for (size_t i = 0; i < SPARED_MAX; i++)
        if (load->spared[i] == node)
            return true;
    return load->spared_beyond > 0;
}

static bool changes_name(uint32_t opcode)
{
    return opcode == FUSE_MKDIR || opcode == FUSE_MKNOD || opcode == FUSE_SYMLINK || opcode == FUSE_LINK ||
           opcode == FUSE_UNLINK || opcode == FUSE_RMDIR || opcode == FUSE_RENAME || opcode == FUSE_RENAME2;
}

static bool locks_directory(uint32_t opcode)
{
    return opcode == FUSE_CREATE || changes_name(opcode);
}

static bool is_capped(const struct group *group)
{
    return group && (group->caps[0] || group->caps[1]);
}

/* Whether a job without caps may be waiting for a lock that this request has. A thread of the same user that has ended
 * before its cgroup was read is more likely of the capped job. */
static bool is_in_the_way(struct load *load, const struct group *own, const struct fuse_in_header *header, double now_s)
{
    struct user *set = users_of(load, locks_directory(header->opcode) ? USES_INODE : USES_BYTES, header->nodeid);

    if (header->opcode == FUSE_FLUSH || header->opcode == FUSE_GETATTR)
        return false;
    for (struct user *one = set; one < set + LOAD_WAYS; one++) {
        const struct group *other =
            one->node == header->nodeid && now_s - one->at_s < IN_USE_S ? user_group(one) : NULL;

        if (other && !is_capped(other) && (other->uid != own->uid || (other->cgroup && *other->cgroup)))
            return true;
    }
    return false;
}

static bool concerns(const struct charge *charge, size_t resource)
{
    return charge->cost.amounts[resource] || (resource == OF_CHANGES && charge->awaits_change);
}

/* True: it has paid, and goes on. */
static bool passes(struct load *load, const struct charge *charge, const struct fuse_in_header *header, double now_s)
{
    const struct caller *caller = charge->caller;
    bool has_directory = locks_directory(header->opcode);
    bool yields = is_capped(caller->group) && is_in_the_way(load, caller->group, header, now_s);
    bool fits = caller->group || load->cap_count <= 1 || now_s - caller->asked_s >= UNKNOWN_S;
    struct bucket *caps[GROUP_CAPS + 1]; /* the mount's is the last */
    size_t count = 0;

    for (size_t i = 0; caller->group && i < GROUP_CAPS; i++)
        if (caller->group->caps[i] && (!yields || has_directory))
            caps[count++] = load->caps[caller->group->caps[i]];
    caps[count++] = load->caps[0];
    for (size_t i = yields ? count - 1 : 0; i < count; i++)
        for (size_t of = 0; fits && of < RESOURCES; of++)
            if (concerns(charge, of))
                fits = bucket_has_room(&caps[i][of], charge->cost.amounts[of], has_directory ? CREDIT_S : 0, now_s);
    if (!fits && !charge->must_pass && !caller->is_ending && !is_spared(load, header->nodeid))
        return false;
    for (size_t i = 0; i < count; i++)
        for (size_t of = 0; of < RESOURCES; of++)
            if (concerns(charge, of))
                bucket_pay(&caps[i][of], charge->cost.amounts[of], now_s);
    return true;
}

/* A recall may wait for mapped pages that are written back, and the predecessor may have begun what is sent again. */
static bool must_pass(const struct load *load, const struct request *request)
{
    if (request->header.unique & UNIQUE_RESENT || load->held_bytes > HELD_BYTES_MAX || request_writes_back(request))
        return true;
    return request->header.opcode == FUSE_READ && load->held_reads >= HELD_READS_MAX;
}

/* Whether the thread waits here for its job's changes (caps.h). It may have locked a directory that it asks about for
 * the second time. Call it once for each request. */
static bool is_between_changes(struct load *load, struct caller *caller, const struct fuse_in_header *header,
                               struct cost cost)
{
    uint64_t *changed = &load->changed[header->nodeid % CHANGED_MAX];
    bool walks_changed = *changed == header->nodeid && caller->node != header->nodeid;
    bool is_between = header->opcode == FUSE_GETATTR ? caller->has_changed_name || walks_changed : cost.closes_new_file;

    is_between &= !caller->has_waited;
    caller->has_waited |= is_between;
    caller->has_waited &= !locks_directory(header->opcode);
    caller->has_changed_name = changes_name(header->opcode);
    caller->node = header->nodeid;
    if (caller->has_changed_name && (is_capped(caller->group) || load->caps[0][OF_CHANGES].rate > 0))
        *changed = header->nodeid;
    return is_between;
}

static void note_use(struct load *load, const struct request *request, struct caller *caller)
{
    uint32_t opcode = request->header.opcode;

    user_note(load, USES_INODE, request->header.nodeid, caller, request->now_s);
    if (opcode == FUSE_OPEN || opcode == FUSE_READ || opcode == FUSE_WRITE || opcode == FUSE_FLUSH)
        user_note(load, USES_BYTES, request->header.nodeid, caller, opcode == FUSE_FLUSH ? 0 : request->now_s);
}

/* Holds the request back if a cap demands that. False: it goes on, also if there is no memory to keep it. */
static bool hold(struct load *load, const struct request *request, struct caller *caller, struct cost cost)
{
    uint32_t opcode = request->header.opcode;
    bool is_between = is_between_changes(load, caller, &request->header, cost);
    struct charge charge = {caller, cost, is_between, must_pass(load, request)};
    struct held *held;

    if (!is_capped(caller->group) && !request_writes_back(request))
        note_use(load, request, caller);
    if (opcode == FUSE_FSYNC) /* msync(2) waits here, because the WRITEs of its pages are never held */
        charge.cost.amounts[OF_BYTES] = 1;
    if (!concerns(&charge, OF_BYTES) && !concerns(&charge, OF_CHANGES))
        return false;
    if (passes(load, &charge, &request->header, request->now_s))
        return false;
    held = malloc(sizeof *held + request->size);
    if (!held)
        return false;
    *held = (struct held){.charge = charge, .header = request->header, .size = request->size};
    held->until_s = request->now_s + HELD_S_MAX;
    memcpy(held->body, request->body, request->size);
    TAILQ_INSERT_TAIL(&load->held, held, link);
    load->held_bytes += sizeof *held + held->size;
    load->held_reads += opcode == FUSE_READ;
    if (load->due_s <= 0)
        look_again(load, request->now_s, TICK_S);
    return true;
}

/* Whether it is an INTERRUPT of a request that waits here, which no handler knows. If the mount cannot see the thread,
 * nothing tells whether the signal is fatal, so the wait ends. */
static bool interrupts_held(struct load *load, const struct request *request)
{
    struct fuse_interrupt_in asked;
    struct held *held;

    if (request->header.opcode != FUSE_INTERRUPT || !request_argument(request, &asked, sizeof asked))
        return false;
    TAILQ_FOREACH (held, &load->held, link)
        if (held->header.unique == asked.unique) {
            held->charge.must_pass |= !held->header.pid;
            return true;
        }
    return false;
}

bool caps_admit(struct session *session, const struct request *request)
{
    struct load *load = &session->device.load;
    struct cost cost = {0};
    struct caller *caller;
    bool is_kept;

    if (!load->is_on)
        return true;
    mutex_lock(&load->lock);
    caller = load_request(load, request, &cost);
    if (!load->cap_count) {
        mutex_unlock(&load->lock);
        return true;
    }
    mutex_unlock(&load->lock);
    /* Before another thread can take it: an invalidation must not wait for a thread that is known to be here. */
    trace_request(&session->device.trace, request);
    if (request->kind->is_waited_for)
        asker_heard(&session->askers, request->header.pid);
    mutex_lock(&load->lock);
    is_kept = caller ? hold(load, request, caller, cost) : interrupts_held(load, request);
    mutex_unlock(&load->lock);
    return !is_kept;
}

static struct held *next_held(struct load *load, bool takes_any)
{
    double now_s = lease_now_s();
    struct held *held;

    mutex_lock(&load->lock);
    TAILQ_FOREACH (held, &load->held, link) {
        held->charge.must_pass |= takes_any || now_s > held->until_s;
        if (passes(load, &held->charge, &held->header, now_s))
            break;
    }
    if (held) {
        TAILQ_REMOVE(&load->held, held, link);
        load->held_bytes -= sizeof *held + held->size;
        load->held_reads -= held->header.opcode == FUSE_READ;
    }
    look_again(load, now_s, held ? AT_ONCE_S : TICK_S);
    mutex_unlock(&load->lock);
    return held;
}

size_t caps_take(struct load *load, void *message)
{
    struct held *held = load->due_s > 0 && lease_now_s() >= load->due_s ? next_held(load, false) : NULL;
    size_t size;

    if (!held)
        return 0;
    size = sizeof held->header + held->size;
    memcpy(message, &held->header, sizeof held->header);
    memcpy((char *)message + sizeof held->header, held->body, held->size);
    free(held);
    return size;
}

void caps_end(struct device *device)
{
    struct held *held;

    while (device->load.due_s > 0 && (held = next_held(&device->load, true))) {
        refuse_request(device, &held->header, sizeof held->header, EIO);
        free(held);
    }
}

static PyObject *set_cap(PyObject *module, PyObject *args)
{
    struct load *load = &session_of(module)->device.load;
    double rates[RESOURCES], held_s[RESOURCES];
    unsigned number;

    if (!PyArg_ParseTuple(args, "Idd", &number, &rates[OF_BYTES], &rates[OF_CHANGES]))
        return NULL;
    if (number > LIMITS_MAX)
        return PyErr_Format(PyExc_ValueError, "there is no cap %u", number);
    mutex_lock(&load->lock);
    for (size_t i = 0; i < RESOURCES; i++) {
        struct bucket *bucket = &load->caps[number][i];

        held_s[i] = bucket->held_s;
        bucket->held_s = 0;
        bucket->balance = bucket->rate > 0 ? bucket->balance : 0;
        bucket->rate = rates[i];
    }
    load->cap_count = 0;
    for (unsigned i = 0; i <= LIMITS_MAX; i++)
        if (load->caps[i][OF_BYTES].rate > 0 || load->caps[i][OF_CHANGES].rate > 0)
            load->cap_count = i + 1;
    mutex_unlock(&load->lock);
    return Py_BuildValue("dd", held_s[OF_BYTES], held_s[OF_CHANGES]);
}

static PyObject *cap_group(PyObject *module, PyObject *args)
{
    struct load *load = &session_of(module)->device.load;
    unsigned group, caps[GROUP_CAPS];

    if (!PyArg_ParseTuple(args, "III", &group, &caps[0], &caps[1]))
        return NULL;
    if (group >= LOAD_GROUPS || caps[0] > LIMITS_MAX || caps[1] > LIMITS_MAX)
        return PyErr_Format(PyExc_ValueError, "there is no group %u, or no cap %u or %u", group, caps[0], caps[1]);
    mutex_lock(&load->lock);
    for (size_t i = 0; i < GROUP_CAPS; i++) /* of a memcpy, GCC 14 warns that it overflows the lock */
        load->groups[group].caps[i] = caps[i];
    mutex_unlock(&load->lock);
    Py_RETURN_NONE;
}

static PyObject *held_threads(PyObject *module, PyObject *Py_UNUSED(args))
{
    struct load *load = &session_of(module)->device.load;
    uint32_t threads[THREADS_LISTED_MAX];
    struct held *held;
    size_t count = 0;

    mutex_lock(&load->lock);
    TAILQ_FOREACH (held, &load->held, link)
        if (count < THREADS_LISTED_MAX && (!count || threads[count - 1] != held->charge.caller->thread))
            threads[count++] = held->charge.caller->thread;
    mutex_unlock(&load->lock);
    return PyBytes_FromStringAndSize((const char *)threads, (Py_ssize_t)(count * sizeof *threads));
}

static PyObject *release_thread(PyObject *module, PyObject *args)
{
    struct load *load = &session_of(module)->device.load;
    struct held *held;
    unsigned thread;

    if (!PyArg_ParseTuple(args, "I", &thread))
        return NULL;
    mutex_lock(&load->lock);
    TAILQ_FOREACH (held, &load->held, link)
        held->charge.caller->is_ending |= held->charge.caller->thread == thread;
    mutex_unlock(&load->lock);
    Py_RETURN_NONE;
}

static PyObject *spare(PyObject *module, PyObject *args)
{
    struct load *load = &session_of(module)->device.load;
    unsigned long long node;
    int begins;
    size_t at = 0;

    if (!PyArg_ParseTuple(args, "Kp", &node, &begins))
        return NULL;
    mutex_lock(&load->lock);
    while (at < SPARED_MAX && load->spared[at] != (begins ? 0 : node))
        at++;
    if (at < SPARED_MAX)
        load->spared[at] = begins ? node : 0;
    else if (begins)
        load->spared_beyond++;
    else if (load->spared_beyond)
        load->spared_beyond--;
    mutex_unlock(&load->lock);
    Py_RETURN_NONE;
}

PyMethodDef caps_methods[] = {
    {"set_cap", set_cap, METH_VARARGS, NULL},
    {"cap_group", cap_group, METH_VARARGS, NULL},
    {"held_threads", held_threads, METH_NOARGS, NULL},
    {"release_thread", release_thread, METH_VARARGS, NULL},
    {"spare", spare, METH_VARARGS, NULL},
    {0},
};
