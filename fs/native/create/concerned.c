#include <Python.h>

#include "create/concerned.h"

#include "core/session.h"
#include "create/granted.h"

/* The request may create this name in the directory. */
static void may_appear(struct session *session, struct grant *grant, const char *bytes, size_t size)
{
    size_t length;

    if (grant && granted_parse(bytes, size, &length))
        granted_may_exist(session, grant, bytes, length);
}

/* The request refers to this name, and may create it. True: it concerns the file in *node. */
static bool about_name(struct session *session, struct grant *grant, const char *bytes, size_t size, bool appears,
                       uint64_t *node)
{
    const struct buffered_name *name;
    size_t length;

    if (!grant || !granted_parse(bytes, size, &length))
        return false;
    if (appears)
        granted_may_exist(session, grant, bytes, length);
    name = granted_name(grant, bytes, length);
    if (!name || !name->file)
        return false;
    *node = name->file->node;
    return true;
}

/* ``names``: both names, which follow the request's fixed part, ``body``. */
static void note_rename(struct session *session, const void *body, const char *names, size_t size)
{
    const char *end = memchr(names, 0, size);
    uint64_t directory;

    if (!end)
        return;
    memcpy(&directory, body, sizeof directory); /* the first field of both requests */
    may_appear(session, granted_find(&session->creates.grants, directory), end + 1, size - (size_t)(end + 1 - names));
}

bool concerned(struct session *session, const struct request *request, uint64_t *node)
{
    const struct request_kind *kind = request->kind;
    struct grant *grant = granted_find(&session->creates.grants, request->header.nodeid);
    bool is_made = buffered_files_find(&session->creates.files, request->header.nodeid);
    size_t name_at = Py_MIN(kind->name_at, request->size);
    size_t size = request->size - name_at;
    const char *name = request->body + name_at;

    *node = request->header.nodeid;
    switch (kind->concerns) {
    case NO_FILE:
        return false;
    case ITS_FILE:
        return is_made;
    case ITS_NAME:
    case ITS_NEW_NAME:
        return is_made || about_name(session, grant, name, size, kind->concerns == ITS_NEW_NAME, node);
    case ITS_RIGHTS:
        if (grant)
            granted_stop(session, grant); /* afterwards Python may no longer create files in it locally either */
        return is_made || grant;
    case ITS_DIRECTORY:
        return is_made || grant;
    case A_LINK:
        may_appear(session, grant, name, size);
        break;
    case A_RENAME: /* both directories may have files here, and so may a directory that is replaced */
        note_rename(session, request->body, name, size);
        break;
    case EVERY_FILE:
        break;
    }
    *node = ALL_FILES;
    return true;
}
