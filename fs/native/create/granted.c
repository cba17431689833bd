#include <Python.h>

#include "create/granted.h"

#include "cache/invalidate.h"
#include "core/request.h"
#include "core/session.h"

#define GRANTED_NAMES_MAX (1 << 20) /* names in one directory; beyond this, Python creates its files */

struct grant *granted_find(const struct node_table *grants, uint64_t node)
{
    return node_table_find(grants, node);
}

struct grant *granted_now(struct session *session, const struct request *request, uint64_t node)
{
    struct grant *grant = granted_find(&session->creates.grants, node);

    return grant && !grant->over && request->left_s > 0 ? grant : NULL;
}

struct grant *granted_add(struct session *session, uint64_t node)
{
    struct node_table *grants = &session->creates.grants;
    struct grant *grant = granted_find(grants, node) ? NULL : node_table_put(grants, node);

    if (grant)
        invalidate_attributes(session, node);
    return grant;
}

void granted_stop(struct session *session, struct grant *grant)
{
    grant->over = true;
    invalidate_attributes(session, grant->node);
}

static bool is_ample(const struct ample_ids *ample, uint32_t id)
{
    for (size_t i = ample->count; i > 0; i--) { /* the busy ones are at the end */
        if (ample->ids[i - 1] == id)
            return true;
    }
    return false;
}

bool granted_may_own(const struct session *session, uint32_t uid, uint32_t gid)
{
    const struct creates *creates = &session->creates;

    return !creates->limits_owners || (is_ample(&creates->users, uid) && is_ample(&creates->groups, gid));
}

static void free_name(void *record)
{
    struct buffered_name *name = record;

    if (name->file)
        name->file->entry = NULL;
    free(name);
}

void granted_end(struct session *session, struct grant *grant)
{
    granted_stop(session, grant);
    hash_table_clear(&grant->names, free_name);
    free(grant->acl);
    node_table_take_out(&session->creates.grants, grant);
}

static uint64_t name_hash(const struct hash_link *link)
{
    const struct buffered_name *name = (const struct buffered_name *)link;

    return hash_of_name(0, name->bytes, name->length);
}

struct buffered_name *granted_name(const struct grant *grant, const char *bytes, size_t length)
{
    uint64_t hash = hash_of_name(0, bytes, length);

    for (struct hash_link *link = hash_table_chain(&grant->names, hash); link; link = link->next) {
        struct buffered_name *name = (struct buffered_name *)link;

        if (name->length == length && !memcmp(name->bytes, bytes, length))
            return name;
    }
    return NULL;
}

bool granted_is_free(const struct grant *grant, const char *bytes, size_t length)
{
    const struct buffered_name *name = granted_name(grant, bytes, length);

    return grant->is_shared ? name && !name->file : !name;
}

struct buffered_name *granted_note(struct session *session, struct grant *grant, const char *bytes, size_t length)
{
    struct buffered_name *name = granted_name(grant, bytes, length);

    if (name)
        return name;
    name = grant->names.count < GRANTED_NAMES_MAX ? calloc(1, sizeof *name + length) : NULL;
    if (name) {
        name->length = length;
        memcpy(name->bytes, bytes, length);
        if (hash_table_add(&grant->names, &name->link, name_hash, NULL))
            return name;
    }
    free(name);
    granted_stop(session, grant);
    return NULL;
}

void granted_may_exist(struct session *session, struct grant *grant, const char *bytes, size_t length)
{
    if (grant->over || !granted_is_free(grant, bytes, length))
        return;
    if (grant->is_shared)
        granted_forget(grant, granted_name(grant, bytes, length));
    else
        granted_note(session, grant, bytes, length); /* a full table ends the grant */
}

void granted_forget(struct grant *grant, struct buffered_name *name)
{
    hash_table_remove(&grant->names, &name->link, name_hash, NULL);
    free_name(name);
}

bool granted_parse(const char *bytes, size_t size, size_t *length)
{
    const char *end = memchr(bytes, 0, size);

    if (!end || end == bytes || end - bytes > NAME_BYTES_MAX)
        return false;
    *length = (size_t)(end - bytes);
    return !(bytes[0] == '.' && (*length == 1 || (*length == 2 && bytes[1] == '.')));
}
