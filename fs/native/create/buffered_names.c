#include <Python.h>

#include "create/buffered_names.h"

#include <stdio.h>
#include <sys/param.h>

#include "cache/shared.h"
#include "core/reply.h"
#include "core/session.h"
#include "create/changes.h"
#include "create/granted.h"

/* As granted_parse(), but refuses SNAPSHOTS_NAME, which exists although no listing has it. */
static bool parse_name(const char *bytes, size_t size, size_t *length)
{
    return granted_parse(bytes, size, length) && strcmp(bytes, SNAPSHOTS_NAME) != 0;
}

void reply_buffered_entry(struct session *session, struct request *request, const struct grant *grant,
                          const struct buffered_file *file)
{
    struct fuse_entry_out *entry = &request->reply.entry;
    struct fuse_attr attr = {0};

    buffered_file_describe(file, &attr);
    reply_entry(request, &session->leases, &attr);
    if (grant->is_shared)
        split_seconds(0, &entry->entry_valid, &entry->entry_valid_nsec);
}

bool lookup_here(struct session *session, struct request *request)
{
    const struct grant *grant = granted_now(session, request, request->header.nodeid);
    const struct buffered_name *name;
    size_t length;

    if (!grant || !parse_name(request->body, request->size, &length))
        return false;
    name = granted_name(grant, request->body, length);
    if (!name && grant->is_shared)
        return false;
    if (!name)
        return !buffered_files_are_crowded(&session->creates.files) && reply_entry(request, &session->leases, NULL);
    if (!name->file || request->header.uid != name->file->uid) /* others may see another owner (fs/vfs/outsiders.py) */
        return false;
    reply_buffered_entry(session, request, grant, name->file);
    split_seconds(0, &request->reply.entry.attr_valid, &request->reply.entry.attr_valid_nsec);
    return true;
}

/* After a change the kernel would still install an older reply to a GETATTR of the directory (fuse_dir_changed()). */
void show_in_directory(struct session *session, struct grant *grant, struct buffered_file *file, int more)
{
    struct name_record *absent = name_find(&session->records, file->parent, file->name, file->length);

    if (absent && !absent->is_loaded)
        name_remove(&session->records, absent);
    grant->buffered += more;
    if (grant->is_shared) {
        grant->made++;
        file->directory_ns = shared_count_entry(session, file->parent, more, file->directory_ns);
    } else {
        file->directory_ns =
            (int64_t)inode_count_entry(&session->records, file->parent, more, (uint64_t)file->directory_ns);
        grant->changed_ns = MAX(grant->changed_ns, file->directory_ns);
    }
    notify_attributes(&session->device, file->parent);
}

/* Whether the file is just what its creator would have got in the other directory. */
static bool may_move(const struct buffered_file *file, const struct grant *from, const struct grant *to)
{
    return from == to || (from->kind && from->kind == to->kind && !file->origin);
}

static bool rename_to(struct session *session, const struct request *request, struct buffered_file *file,
                      struct grant *to, struct buffered_name *name)
{
    struct grant *from = granted_find(&session->creates.grants, file->parent);
    bool is_passed = buffered_files_is_passed(file);
    struct buffered_file changed = *file;

    changed.parent = to->node;
    changed.length = name->length;
    memcpy(changed.name, name->bytes, name->length);
    changed.directory_ns = present_ns();
    if (is_passed) /* the leader gives the file the time of this step */
        changed.changed_ns = changed.directory_ns = MAX(changed.directory_ns, buffered_file_ctime_ns(file) + 1);
    changed.unique = request->header.unique;
    changed.opcode = FUSE_RENAME;
    changed.keeps_place |= !file->closed || from != to; /* a rename is promised like a close, and no write undoes it */
    if (from != to) {
        changed.origin = from->node;
        changed.origin_ns = changed.directory_ns;
    }
    if (!change_file(&session->creates, file, &changed, is_passed ? NEXT_VERSION : CLOSED_PLACE))
        return false;
    granted_forget(from, file->entry);
    name->file = file;
    file->entry = name;
    if (from != to) {
        file->origin_ns = (int64_t)inode_count_entry(&session->records, from->node, -1, (uint64_t)file->origin_ns);
        from->buffered--;
        from->changed_ns = MAX(from->changed_ns, file->origin_ns);
        notify_attributes(&session->device, from->node);
    }
    show_in_directory(session, to, file, from != to);
    if (is_passed)
        file->changed_ns = file->directory_ns;
    return true;
}

bool rename_buffered(struct session *session, struct request *request)
{
    struct grant *from = granted_now(session, request, request->header.nodeid), *to;
    const char *bytes = request->body + request->kind->name_at, *end = request->body + request->size;
    struct fuse_rename2_in asked = {0};
    struct buffered_name *name;
    struct buffered_file *file;
    size_t length;

    if (!from || !request_argument(request, &asked, request->kind->name_at) ||
        asked.flags & ~(uint32_t)RENAME_NOREPLACE)
        return false;
    name = parse_name(bytes, (size_t)(end - bytes), &length) ? granted_name(from, bytes, length) : NULL;
    file = name ? name->file : NULL;
    to = granted_now(session, request, asked.newdir);
    if (!file || !to || request->header.uid != file->uid || !may_move(file, from, to))
        return false;
    if (buffered_files_is_passed(file) && !may_add_version(&session->creates, file))
        return false;
    if (session->creates.journal.is_behind || !journal_has_room(&session->creates.journal))
        return false;
    if (!is_in_burst(&session->creates.bursts, request->header.pid, request->now_s))
        return false;
    bytes += length + 1;
    if (!parse_name(bytes, (size_t)(end - bytes), &length) || !granted_is_free(to, bytes, length))
        return false;
    name = granted_note(session, to, bytes, length);
    return name && rename_to(session, request, file, to, name) && reply_with(request, NULL, 0);
}
