#include <Python.h>

#include "create/concerned.h"

#include "core/session.h"
#include "create/granted.h"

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

/* The first field of a request for a rename or a link. */
static uint64_t other_node(const struct request *request)
{
    uint64_t node = 0;

    request_argument(request, &node, sizeof node);
    return node;
}

static size_t about_rename(struct session *session, struct grant *from, const struct request *request,
                           const char *names, size_t size, uint64_t nodes[2])
{
    struct grant *to = granted_find(&session->creates.grants, other_node(request));
    const char *end = memchr(names, 0, size);
    size_t count = about_name(session, from, names, size, false, nodes);

    return count + (end && about_name(session, to, end + 1, size - (size_t)(end + 1 - names), true, nodes + count));
}

size_t concerned(struct session *session, const struct request *request, uint64_t nodes[2])
{
    const struct request_kind *kind = request->kind;
    struct grant *grant = granted_find(&session->creates.grants, request->header.nodeid);
    bool is_made = buffered_files_find(&session->creates.files, request->header.nodeid);
    size_t name_at = Py_MIN(kind->name_at, request->size), count;
    size_t size = request->size - name_at;
    const char *name = request->body + name_at;

    nodes[0] = request->header.nodeid;
    switch (kind->concerns) {
    case NO_FILE:
        return 0;
    case ITS_FILE:
        return is_made;
    case ITS_NAME:
    case ITS_NEW_NAME:
        return is_made || about_name(session, grant, name, size, kind->concerns == ITS_NEW_NAME, nodes);
    case ITS_ATTRIBUTES:
        return is_made || (grant && (grant->is_shared || grant->over));
    case ITS_RIGHTS:
        if (grant)
            granted_stop(session, grant); /* afterwards Python may no longer create files in it locally either */
        return is_made || grant;
    case ITS_DIRECTORY:
        return is_made || grant;
    case A_LINK:
        count = about_name(session, grant, name, size, true, nodes);
        nodes[count] = other_node(request);
        return count + (buffered_files_find(&session->creates.files, nodes[count]) != NULL);
    case A_RENAME:
        return about_rename(session, grant, request, name, size, nodes);
    case EVERY_FILE:
        break;
    }
    nodes[0] = ALL_FILES;
    return 1;
}
