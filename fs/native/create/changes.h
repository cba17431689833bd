/* Changes a buffered file (buffered_files.h), and its place among the closed ones. Each change is in the journal
 * (journal.h) before it takes effect. */
#pragma once

#include "create/buffered_files.h"

struct creates;

enum new_place {
    SAME_PLACE,
    NO_PLACE, /* it counts as open again: only a duplicate of its descriptor was closed, as shells do before they write
               */
    CLOSED_PLACE, /* it is closed. Unless it has a place, it takes the one behind all calls so far */
    LAST_PLACE, /* the same, even if it has one */
    NEXT_VERSION, /* it keeps its place as it was, and the change takes one of its own */
};

/* Replaces the file by ``changed``, a copy of its struct. False: nothing has changed, for lack of memory. */
bool change_file(struct creates *creates, struct buffered_file *file, struct buffered_file *changed,
                 enum new_place place);

/* Whether a change of its name, times or mode may be a further version of the file. */
bool may_add_version(const struct creates *creates, const struct buffered_file *file);
