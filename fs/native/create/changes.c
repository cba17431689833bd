#include <Python.h>

#include "create/changes.h"

#include <sys/eventfd.h>

#include "create/granted.h"
#include "create/state.h"

#define VERSIONS_MAX 4 /* of one file, besides the first */
#define EARLIER_MAX 1280 /* earlier versions of all files; with the files they fill the mount's queue */

bool may_add_version(const struct creates *creates, const struct buffered_file *file)
{
    const struct grant *grant = granted_find(&creates->grants, file->parent);

    if (!grant || !grant->kind || grant->over || file->version >= VERSIONS_MAX || creates->files.earlier >= EARLIER_MAX)
        return false;
    return buffered_file_run_bytes(file) == file->size && !(file->flushed_empty && file->size);
}

static void wake(struct buffered_files *files)
{
    if (files->wake >= 0 && !eventfd_write(files->wake, 1))
        files->wake = -1;
}

bool change_file(struct creates *creates, struct buffered_file *file, struct buffered_file *changed,
                 enum new_place place)
{
    struct buffered_files *files = &creates->files;
    bool moves = place > CLOSED_PLACE || (place == CLOSED_PLACE && !file->flushed);
    struct buffered_file *earlier = place == NEXT_VERSION ? malloc(sizeof *earlier) : NULL;

    if (place == NEXT_VERSION && !earlier)
        return false;
    changed->version += place == NEXT_VERSION;
    if (moves)
        changed->place = files->last_place + 1;
    if (!journal_append(&creates->journal, changed)) {
        free(earlier);
        return false;
    }
    if (earlier) {
        *earlier = *file;
        earlier->is_earlier = true;
        TAILQ_INSERT_BEFORE(file, earlier, link);
        changed->link = file->link;
        changed->earlier = earlier;
        files->earlier++;
    }
    *file = *changed;
    if (place >= CLOSED_PLACE) {
        file->flushed = true;
        file->flushed_empty = !file->size;
        wake(files);
    }
    if (moves) {
        files->last_place++;
        buffered_files_move(files, file, CLOSED_FILES);
    } else if (place == NO_PLACE && file->flushed) {
        file->flushed = false;
        buffered_files_move(files, file, OPEN_FILES);
    }
    return true;
}
