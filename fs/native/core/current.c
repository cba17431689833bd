#include "core/current.h"

#include <string.h>

void current_set(struct current *current, const void *header, const void *body, size_t size)
{
    memcpy(&current->header, header, sizeof current->header);
    current->body_size = Py_MIN(size, CURRENT_BODY_MAX);
    memcpy(current->body, body, current->body_size);
}

PyObject *current_fields(const struct current *current)
{
    const struct fuse_in_header *header = &current->header;

    if (!header->len)
        Py_RETURN_NONE;
    return Py_BuildValue("IKKy#I", (unsigned int)header->opcode, (unsigned long long)header->unique,
                         (unsigned long long)header->nodeid, (const char *)current->body,
                         (Py_ssize_t)current->body_size, (unsigned int)header->pid);
}

PyObject *current_save(const struct current *current)
{
    char saved[sizeof current->header + CURRENT_BODY_MAX];

    memcpy(saved, &current->header, sizeof current->header);
    memcpy(saved + sizeof current->header, current->body, current->body_size);
    return PyBytes_FromStringAndSize(saved, (Py_ssize_t)(sizeof current->header + current->body_size));
}

PyObject *current_resume(struct current *current, PyObject *args)
{
    const char *saved;
    Py_ssize_t size;

    if (!PyArg_ParseTuple(args, "y#", &saved, &size))
        return NULL;
    if ((size_t)size < sizeof current->header)
        return PyErr_Format(PyExc_ValueError, "no saved request has only %zd bytes", size);
    current_set(current, saved, saved + sizeof current->header, (size_t)size - sizeof current->header);
    Py_RETURN_NONE;
}
