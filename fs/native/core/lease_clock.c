#include "core/lease_clock.h"

#include <stdint.h>
#include <time.h>

#include "core/askers.h"

static struct {
    double until_s; /* CLOCK_BOOTTIME */
    double entry_s, attr_s; /* the longest time for which the kernel may cache a reply */
} leases;

double lease_now_s(void)
{
    struct timespec now;

    return clock_gettime(CLOCK_BOOTTIME, &now) ? leases.until_s : (double)now.tv_sec + (double)now.tv_nsec / 1e9;
}

double lease_left_s(void)
{
    return leases.until_s - lease_now_s();
}

bool kernel_keeps_names(void)
{
    return leases.entry_s > 0;
}

void split_seconds(double valid_s, uint64_t *seconds, uint32_t *nanoseconds)
{
    *seconds = (uint64_t)valid_s;
    *nanoseconds = (uint32_t)((valid_s - (double)*seconds) * 1e9);
}

void set_entry_validity(const struct fuse_in_header *header, struct fuse_entry_out *answer, double left_s)
{
    split_seconds(Py_MIN(leases.entry_s, left_s), &answer->entry_valid, &answer->entry_valid_nsec);
    if (!answer->nodeid || asker_gets(header, answer->nodeid))
        split_seconds(Py_MIN(leases.attr_s, left_s), &answer->attr_valid, &answer->attr_valid_nsec);
}

void set_attr_validity(struct fuse_attr_out *answer, double left_s)
{
    split_seconds(Py_MIN(leases.attr_s, left_s), &answer->attr_valid, &answer->attr_valid_nsec);
}

void lease_clock_end(void)
{
    leases.until_s = leases.entry_s = leases.attr_s = 0;
}

/* --- functions for Python ----------------------------------------------------------------------------------------- */

static PyObject *believe_until(PyObject *Py_UNUSED(self), PyObject *args)
{
    if (!PyArg_ParseTuple(args, "d", &leases.until_s))
        return NULL;
    Py_RETURN_NONE;
}

static PyObject *keep_names(PyObject *Py_UNUSED(self), PyObject *args)
{
    if (!PyArg_ParseTuple(args, "dd", &leases.entry_s, &leases.attr_s))
        return NULL;
    Py_RETURN_NONE;
}

PyMethodDef lease_clock_methods[] = {
    {"believe_until", believe_until, METH_VARARGS, NULL},
    {"keep_names", keep_names, METH_VARARGS, NULL},
    {NULL, NULL, 0, NULL},
};
