/*
 * Python adds names and parts of inodes to the records. An offer is a hint: without room or memory, Python goes on
 * answering. A loaded file has all parts already, and takes none.
 */
#pragma once

#include <Python.h>

extern PyMethodDef offers_methods[];
