#include "cache/names.h"

#include "cache/acls.h"
#include "cache/expiring.h"
#include "cache/given.h"
#include "cache/shared.h"
#include "core/session.h"

#define SHOWN_MARGIN_S 2 /* for rounding, and because the kernel counts from when the program runs again */

/* The owner that this caller sees. Negative: only Python knows (show_outsiders() in fs/native/interface.py). */
static int64_t shown_owner(const struct session *session, const struct request *request,
                           const struct inode_record *inode)
{
    const struct outsiders *outsiders = &session->opens.outsiders;

    if (inode->attr.uid != UNMAPPED_ID || !outsiders->are_shown || (inode->loaded_as && inode->loaded_as->is_marked))
        return inode->attr.uid;
    for (size_t i = 0; inode->loaded_as && i < outsiders->count; i++)
        if (outsiders->uids[i] == request->header.uid)
            return request->header.uid;
    return -1;
}

/* The inode, if the kernel may get its attributes. */
static struct inode_record *show(struct session *session, const struct request *request, uint64_t node)
{
    struct inode_record *inode = request->left_s > 0 ? inode_with(&session->records, node, ANY_ATTRIBUTES) : NULL;
    double until_s = request->now_s + request->left_s + SHOWN_MARGIN_S;

    assert_held(&session->records.lock);
    if (inode && shown_owner(session, request, inode) < 0)
        return NULL;
    if (inode && inode->parts & PART_LOADED && until_s > inode->shown_until_s)
        inode->shown_until_s = (uint32_t)Py_MIN(until_s, UINT32_MAX);
    return inode;
}

bool answer_lookup(struct session *session, struct request *request)
{
    size_t length = strnlen(request->body, request->size);
    struct name_record *name = name_find(&session->records, request->header.nodeid, request->body, length);
    struct fuse_entry_out *entry = &request->reply.entry;
    const struct shared_directory *shared = NULL;
    struct inode_record *inode;

    if (!name || !name->is_valid || length == request->size || request->left_s <= 0)
        return false;
    inode = show(session, request, name->node);
    if (name->node && !inode && !(shared = shared_find(session, request, name->node)))
        return false;
    if (name->node && !given_admit(session, request, inode ? &inode->attr : &shared->attr))
        return false;
    if (name->is_loaded) {
        session->counts.loaded_lookups++;
    } else {
        session->counts.lookups++;
        name->is_used = true;
    }
    if (shared) {
        reply_entry(request, &session->leases, &shared->attr);
        split_seconds(0, &entry->attr_valid, &entry->attr_valid_nsec);
    } else {
        reply_entry(request, &session->leases, inode ? &inode->attr : NULL);
    }
    if (inode)
        entry->attr.uid = (uint32_t)shown_owner(session, request, inode);
    if (name->is_single)
        split_seconds(0, &entry->entry_valid, &entry->entry_valid_nsec);
    else
        expiring_grant(session, request, length);
    return true;
}

bool answer_getattr(struct session *session, struct request *request)
{
    const struct inode_record *inode = show(session, request, request->header.nodeid);

    if (!inode)
        return answer_shared_getattr(session, request);
    reply_attributes(request, &session->leases, &inode->attr);
    request->reply.attr.attr.uid = (uint32_t)shown_owner(session, request, inode);
    return true;
}

static bool begins(const char *name, const char *with)
{
    return !strncmp(name, with, strlen(with));
}

/* Whether an inode without stored attributes lacks this one. The other names are derived from the inode, or are
 * invalid. The same rule as in fs/vfs/xattrs.py. */
static bool may_be_absent(const char *name)
{
    if (!strcmp(name, "system.posix_acl_access") || !strcmp(name, "system.posix_acl_default"))
        return true;
    if (!begins(name, "user.") && !begins(name, "security.") && !begins(name, "trusted."))
        return false;
    return !begins(name, "trusted.shoal.") && name[strlen(name) - 1] != '.';
}

static bool is_bare(const struct session *session, const struct request *request)
{
    const struct shared_directory *shared = shared_find(session, request, request->header.nodeid);

    return shared ? shared->is_bare : inode_with(&session->records, request->header.nodeid, PART_XATTRS) != NULL;
}

bool answer_xattr(struct session *session, struct request *request)
{
    struct fuse_getxattr_in asked;

    if (!request_argument(request, &asked, sizeof asked) || request->left_s <= 0)
        return false;
    if (!is_bare(session, request))
        return answer_acl(session, request, &asked);
    if (request->header.opcode == FUSE_GETXATTR) {
        const char *name = request->body + sizeof asked;

        if (!memchr(name, 0, request->size - sizeof asked) || !may_be_absent(name))
            return false;
        reply_error(request, ENODATA);
    } else {
        /* With the size 0, the caller asks for the length of the list. */
        reply_with(request, &request->reply.xattr, asked.size ? 0 : sizeof request->reply.xattr);
    }
    session->counts.xattrs++;
    return true;
}

/* --- functions for Python ----------------------------------------------------------------------------------------- */

static PyObject *looked_up(PyObject *module, PyObject *Py_UNUSED(args))
{
    return PyLong_FromUnsignedLongLong(session_of(module)->counts.lookups);
}

static PyObject *found_bare(PyObject *module, PyObject *Py_UNUSED(args))
{
    return PyLong_FromUnsignedLongLong(session_of(module)->counts.xattrs);
}

static PyObject *show_outsiders(PyObject *module, PyObject *uids)
{
    struct session *session = session_of(module);
    struct outsiders outsiders = {.are_shown = true};

    if (!PyTuple_Check(uids) || PyTuple_GET_SIZE(uids) > OUTSIDERS_MAX)
        return PyErr_Format(PyExc_ValueError, "a tuple of at most %d users", OUTSIDERS_MAX);
    for (Py_ssize_t i = 0; i < PyTuple_GET_SIZE(uids) && !PyErr_Occurred(); i++)
        outsiders.uids[outsiders.count++] = (uint32_t)PyLong_AsUnsignedLong(PyTuple_GET_ITEM(uids, i));
    if (PyErr_Occurred())
        return NULL;
    mutex_lock(&session->records.lock);
    session->opens.outsiders = outsiders;
    mutex_unlock(&session->records.lock);
    Py_RETURN_NONE;
}

PyMethodDef names_methods[] = {
    {"show_outsiders", show_outsiders, METH_O, NULL},
    {"looked_up", looked_up, METH_NOARGS, NULL},
    {"found_bare", found_bare, METH_NOARGS, NULL},
    {0},
};
