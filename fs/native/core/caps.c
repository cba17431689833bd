#include "core/caps.h"

#include <sys/timerfd.h>

#include "core/askers.h"
#include "core/load.h"
#include "core/reply.h"
#include "core/session.h"

#define TICK_S 0.004
#define AT_ONCE_S 1e-9
#define CREDIT_S 1.0
#define DEBT_S 10.0 /* what passes beyond this is not paid for later */
#define EXPECTED_S 0.05
#define UNKNOWN_S 0.02 /* for how long a new thread waits for its cgroup to be read */
#define HELD_S_MAX 20.0 /* Linux may be set to end the mount, or to panic, when a request takes minutes */
#define HELD_BYTES_MAX (128u << 20)
#define HELD_READS_MAX 512 /* at 576 the kernel ends the readahead of all programs: see fs/fuse/raw_handlers.py */

struct charge {
    struct caller *caller;
    struct cost cost;
    double credit_s;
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

static bool has_room(struct bucket *bucket, const struct charge *charge, double now_s)
{
    if (now_s > bucket->expected_s)
        bucket->expected = 0;
    if (now_s > bucket->filled_s) {
        bucket->balance += (now_s - bucket->filled_s) * bucket->rate;
        bucket->balance = Py_MIN(bucket->balance, bucket->rate * BURST_MS / 1000);
        bucket->filled_s = now_s;
    }
    if (bucket->rate <= 0 ||
        bucket->balance >= (charge->cost.amount ? -charge->credit_s * bucket->rate : bucket->expected))
        return true;
    /* It holds this request until the next look. */
    bucket->held_s += Py_MAX(0, now_s + TICK_S - Py_MAX(now_s, bucket->noted_s));
    bucket->noted_s = Py_MAX(bucket->noted_s, now_s + TICK_S);
    return false;
}

/* Threads that wait between changes go on one by one. Together they would use up the credit. */
static void pay(struct bucket *bucket, uint32_t amount, double now_s)
{
    if (now_s > bucket->expected_s) {
        bucket->expected = 0;
        bucket->expected_s = now_s + EXPECTED_S;
    }
    bucket->expected = amount ? Py_MAX(0, bucket->expected - 1) : bucket->expected + 1;
    if (bucket->rate > 0 && bucket->balance > -DEBT_S * bucket->rate)
        bucket->balance -= amount;
}

/* True: it has paid, and goes on. */
static bool passes(struct load *load, const struct charge *charge, uint64_t node, double now_s)
{
    const struct group *group = charge->caller->group;
    struct bucket *of_mount = &load->caps[0][charge->cost.resource];
    struct bucket *of_job = group && group->cap ? &load->caps[group->cap][charge->cost.resource] : NULL;
    bool is_unknown = !group && load->cap_count > 1 && now_s - charge->caller->asked_s < UNKNOWN_S;
    bool fits = (!of_job || has_room(of_job, charge, now_s)) && has_room(of_mount, charge, now_s);

    if ((is_unknown || !fits) && !charge->must_pass && !is_spared(load, node))
        return false;
    pay(of_mount, charge->cost.amount, now_s);
    if (of_job)
        pay(of_job, charge->cost.amount, now_s);
    return true;
}

/* A recall may wait for mapped pages that are written back, and the predecessor may have begun what is sent again. */
static bool must_pass(const struct load *load, const struct request *request)
{
    struct fuse_write_in writing;

    if (request->header.unique & UNIQUE_RESENT || load->held_bytes > HELD_BYTES_MAX)
        return true;
    if (request->header.opcode == FUSE_WRITE && request_argument(request, &writing, sizeof writing))
        return writing.write_flags & FUSE_WRITE_CACHE;
    return request->header.opcode == FUSE_READ && load->held_reads >= HELD_READS_MAX;
}

static bool changes_name(uint32_t opcode)
{
    return opcode == FUSE_MKDIR || opcode == FUSE_MKNOD || opcode == FUSE_SYMLINK || opcode == FUSE_LINK ||
           opcode == FUSE_UNLINK || opcode == FUSE_RMDIR || opcode == FUSE_RENAME || opcode == FUSE_RENAME2;
}

/* Whether the thread waits here for its job's changes (caps.h). It may have locked a directory that it asks about for
 * the second time. Call it once for each request. */
static bool is_between_changes(struct load *load, struct caller *caller, const struct fuse_in_header *header)
{
    uint64_t *changed = &load->changed[header->nodeid % CHANGED_MAX];
    bool walks_changed = *changed == header->nodeid && caller->node != header->nodeid;
    bool is_between = header->opcode == FUSE_GETATTR ? caller->has_changed_name || walks_changed
                                                     : header->opcode == FUSE_FLUSH && caller->has_created;

    is_between &= !caller->has_waited;
    caller->has_waited |= is_between;
    caller->has_waited &= header->opcode != FUSE_CREATE && !changes_name(header->opcode);
    if (header->opcode == FUSE_CREATE || header->opcode == FUSE_FLUSH)
        caller->has_created = header->opcode == FUSE_CREATE;
    caller->has_changed_name = changes_name(header->opcode);
    caller->node = header->nodeid;
    if (caller->has_changed_name && ((caller->group && caller->group->cap) || load->caps[0][OF_CHANGES].rate > 0))
        *changed = header->nodeid;
    return is_between;
}

/* Another job uses the inode, so the requests that have its locks get all the credit that can be repaid. */
static void make_way(struct load *load, const struct group *other, uint64_t node)
{
    struct held *held;

    TAILQ_FOREACH (held, &load->held, link)
        if (held->header.nodeid == node && held->charge.caller->group && held->charge.caller->group->cap != other->cap)
            held->charge.credit_s = DEBT_S;
}

/* False: it goes on, also if there is no memory to keep it. */
static bool hold(struct load *load, const struct request *request, struct caller *caller, struct cost cost)
{
    uint32_t opcode = request->header.opcode;
    bool locks_directory = opcode == FUSE_CREATE || changes_name(opcode);
    struct charge charge = {caller, cost, locks_directory ? CREDIT_S : 0, must_pass(load, request)};
    bool is_owing = is_between_changes(load, caller, &request->header);
    struct held *held;

    if (caller->group && caller->thread)
        make_way(load, caller->group, request->header.nodeid);
    if ((!cost.amount && !is_owing) || passes(load, &charge, request->header.nodeid, request->now_s))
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

/* A signal ends the wait, or the program could not be killed. Its job pays later. False: no such request is here. */
static bool interrupt(struct load *load, const struct request *request)
{
    struct fuse_interrupt_in asked;
    struct held *held;

    if (request->header.opcode != FUSE_INTERRUPT || !request_argument(request, &asked, sizeof asked))
        return false;
    TAILQ_FOREACH (held, &load->held, link)
        if (held->header.unique == asked.unique) {
            held->charge.must_pass = true;
            return true;
        }
    return false;
}

bool caps_admit(struct session *session, const struct request *request)
{
    struct load *load = &session->device.load;
    struct cost cost = cost_of(request);
    struct caller *caller;
    bool is_kept;

    if (!load->is_on)
        return true;
    mutex_lock(&load->lock);
    caller = load_request(load, request, cost);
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
    is_kept = caller ? hold(load, request, caller, cost) : interrupt(load, request);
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
        if (passes(load, &held->charge, held->header.nodeid, now_s))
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
    unsigned group, number;

    if (!PyArg_ParseTuple(args, "II", &group, &number))
        return NULL;
    if (group >= LOAD_GROUPS || number > LIMITS_MAX)
        return PyErr_Format(PyExc_ValueError, "there is no group %u, or no cap %u", group, number);
    mutex_lock(&load->lock);
    load->groups[group].cap = number;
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
    {"spare", spare, METH_VARARGS, NULL},
    {0},
};
