/* The type Streams: the readahead policy for the reads that Python answers. The interpreter's lock protects it. */
#include "module.h"

static PyObject *method_advise(PyObject *self, PyObject *args)
{
    unsigned long long node, offset, end, limit, cache_bytes, shared_bytes, cold_bytes, wide_bytes;
    struct advice advice;
    uint64_t start;
    int is_certain;

    if (!PyArg_ParseTuple(args, "KKKKKKKpK", &node, &offset, &end, &limit, &cache_bytes, &shared_bytes, &cold_bytes,
                          &is_certain, &wide_bytes))
        return NULL;
    advice = readahead_advise(
        &((Streams *)self)->streams,
        &(struct reading){node, offset, end, limit, cache_bytes, shared_bytes, cold_bytes, is_certain, wide_bytes});
    start = *advice.asked;
    *advice.asked = larger(start, advice.until);
    return Py_BuildValue("KKK", start, *advice.asked, advice.step);
}

PyTypeObject streams_type = {
    PyVarObject_HEAD_INIT(NULL, 0).tp_name = "_read_engine.Streams",
    .tp_basicsize = sizeof(Streams),
    .tp_flags = Py_TPFLAGS_DEFAULT,
    .tp_methods = (PyMethodDef[]){{"advise", method_advise, METH_VARARGS, NULL}, {NULL, NULL, 0, NULL}},
};

PyObject *method_new_streams(PyObject *Py_UNUSED(module), PyObject *Py_UNUSED(args))
{
    return PyType_GenericAlloc(&streams_type, 0);
}
