#include "cache/acls.h"

#include "core/session.h"

#define ACL_BYTES_MAX 1024

uint16_t acl_index(struct records *records, const char *bytes, size_t size)
{
    for (uint16_t i = 1; i <= ACLS_MAX && size <= ACL_BYTES_MAX; i++) {
        const struct blob *acl = records->acls[i];

        if (!acl)
            return (records->acls[i] = blob_copy(size ? bytes : "", size)) ? i : 0;
        if (acl->size == size && (!size || !memcmp(acl->bytes, bytes, size)))
            return i;
    }
    return 0;
}

bool answer_acl(struct session *session, struct request *request, const struct fuse_getxattr_in *asked)
{
    static const char name[] = "system.posix_acl_access";
    const struct inode_record *inode = inode_with(&session->records, request->header.nodeid, PART_ATTRIBUTES);
    const struct blob *acl = inode && inode->acl ? session->records.acls[inode->acl] : NULL;

    if (!acl || request->header.opcode != FUSE_GETXATTR || request->size != sizeof *asked + sizeof name ||
        memcmp(request->body + sizeof *asked, name, sizeof name))
        return false;
    if (!acl->size)
        return reply_error(request, ENODATA);
    return asked->size >= acl->size && reply_with(request, acl->bytes, acl->size);
}

PyObject *offer_acl(PyObject *module, PyObject *args)
{
    struct records *records = &session_of(module)->records;
    struct inode_record *inode;
    unsigned long long node;
    const char *bytes;
    Py_ssize_t size;

    if (!PyArg_ParseTuple(args, "Ky#", &node, &bytes, &size))
        return NULL;
    if ((inode = inode_with(records, node, PART_ATTRIBUTES)) && !inode->loaded_as) {
        uint16_t acl = acl_index(records, bytes, (size_t)size);

        mutex_lock(&records->lock);
        inode->acl = acl;
        mutex_unlock(&records->lock);
    }
    Py_RETURN_NONE;
}
