#include "cache/given_table.h"

#include <stddef.h>
#include <sys/stat.h>

#include "core/session.h"

#define GIVEN_MAX 65536 /* names of directories, and as many of other inodes */

static struct given_name *of_place(const struct hash_link *link)
{
    return (struct given_name *)((char *)link - offsetof(struct given_name, by_place));
}

static uint64_t node_hash(const struct hash_link *link)
{
    return hash_of_node(((const struct given_name *)link)->inode.node);
}

static uint64_t place_hash(const struct hash_link *link)
{
    const struct given_name *name = of_place(link);

    return hash_of_name(name->parent, name->bytes, name->length);
}

static bool is_at(const struct given_name *name, const struct place *place)
{
    return name->parent == place->parent && name->length == place->length &&
           !memcmp(name->bytes, place->bytes, place->length);
}

struct given_name *given_find(const struct given_names *given, const struct place *place)
{
    struct hash_link *link = hash_table_chain(&given->places, hash_of_name(place->parent, place->bytes, place->length));

    while (link && !is_at(of_place(link), place))
        link = link->next;
    return link ? of_place(link) : NULL;
}

struct given_name *given_next(const struct given_names *given, uint64_t node, const struct given_name *name)
{
    struct hash_link *link = name ? name->by_node.next : hash_table_chain(&given->nodes, hash_of_node(node));

    while (link && ((struct given_name *)link)->inode.node != node)
        link = link->next;
    return (struct given_name *)link;
}

static struct given_order *order_of(struct given_names *given, uint32_t mode)
{
    return S_ISDIR(mode) ? &given->directories : &given->others;
}

static void mark_replaced(struct given_names *given, struct given_name *name)
{
    if (name && !name->is_replaced) {
        hash_table_remove(&given->places, &name->by_place, place_hash, NULL);
        name->is_replaced = true;
    }
}

static void forget(struct given_names *given, struct given_name *name)
{
    if (!name)
        return;
    mark_replaced(given, name);
    hash_table_remove(&given->nodes, &name->by_node, node_hash, NULL);
    TAILQ_REMOVE(&order_of(given, name->inode.mode)->names, name, in_order);
    order_of(given, name->inode.mode)->count--;
    free(name);
}

void given_remove(struct given_names *given, struct given_name *name)
{
    if (name && S_ISDIR(name->inode.mode))
        mark_replaced(given, name);
    else
        forget(given, name);
}

/* Makes room for one more name of the inode. */
static void make_room(struct given_names *given, const struct description *inode)
{
    struct given_order *order = order_of(given, inode->mode);
    struct given_name *oldest = NULL;
    size_t count = 0;

    for (struct given_name *name = NULL; (name = given_next(given, inode->node, name)); count++)
        if (!oldest || name->moment < oldest->moment)
            oldest = name;
    if (count >= LINKS_MAX) {
        forget(given, oldest);
    } else if (order->count >= GIVEN_MAX) {
        forget(given, TAILQ_FIRST(&order->names));
        order->has_evicted = true;
    }
}

/* NULL: there is no memory. */
static struct given_name *add(struct given_names *given, const struct place *place, const struct description *inode)
{
    struct given_name *name = malloc(sizeof *name + place->length);

    if (!name)
        return NULL;
    make_room(given, inode);
    *name = (struct given_name){.inode = *inode, .parent = place->parent, .length = (uint8_t)place->length};
    memcpy(name->bytes, place->bytes, place->length);
    if (!hash_table_add(&given->nodes, &name->by_node, node_hash, NULL)) {
        free(name);
        return NULL;
    }
    name->is_replaced = !hash_table_add(&given->places, &name->by_place, place_hash, NULL);
    TAILQ_INSERT_TAIL(&order_of(given, inode->mode)->names, name, in_order);
    order_of(given, inode->mode)->count++;
    return name;
}

/* NULL: there is no memory. */
static struct given_name *record(struct session *session, const struct place *place, const struct description *inode)
{
    struct given_names *given = &session->given;
    struct given_order *order = order_of(given, inode->mode);
    struct given_name *name = given_find(given, place);

    assert_held(&session->records.lock);
    if (!name || name->inode.node != inode->node || order_of(given, name->inode.mode) != order) {
        mark_replaced(given, name);
        if (place->length > NAME_BYTES_MAX || !(name = add(given, place, inode)))
            return NULL;
    }
    name->inode = *inode;
    name->moment = ++given->moment;
    name->is_passed = false;
    name->tick = session->expiring.now;
    TAILQ_REMOVE(&order->names, name, in_order);
    TAILQ_INSERT_TAIL(&order->names, name, in_order);
    return name;
}

static void give(struct session *session, const struct place *place, const struct description *inode, bool is_certain)
{
    struct given_names *given = &session->given;
    struct given_name *name = record(session, place, inode), *next;

    if (!name || !S_ISDIR(inode->mode))
        return;
    for (struct given_name *one = given_next(given, inode->node, NULL); one; one = next) {
        next = given_next(given, inode->node, one);
        if (one != name && (is_certain || one->parent == place->parent))
            forget(given, one);
    }
}

void given_add(struct session *session, const struct place *place, const struct description *inode)
{
    give(session, place, inode, true);
}

void given_add_tentatively(struct session *session, const struct place *place, const struct description *inode)
{
    give(session, place, inode, false);
}

bool given_is_last(const struct given_names *given, const struct given_name *name)
{
    for (const struct given_name *one = NULL; (one = given_next(given, name->inode.node, one));)
        if (one->moment > name->moment)
            return false;
    return true;
}

/* ``moment``: when the kernel last got the inode at this place. */
static bool is_former(const struct given_name *name, const struct place *place, const struct description *inode,
                      uint64_t moment)
{
    if (S_ISDIR(inode->mode))
        return !is_at(name, place);
    return name->moment > moment && name->inode.ctime_ns != inode->ctime_ns;
}

struct given_name *given_next_former(const struct given_names *given, const struct place *place,
                                     const struct description *inode, struct given_name *name)
{
    uint64_t moment = 0;

    for (const struct given_name *own = NULL; (own = given_next(given, inode->node, own));)
        if (is_at(own, place))
            moment = Py_MAX(moment, own->moment);
    do
        name = given_next(given, inode->node, name);
    while (name && !is_former(name, place, inode, moment));
    return name;
}

void given_move(struct session *session, const struct place *from, const struct place *to, bool is_exchange)
{
    struct given_name *source = given_find(&session->given, from), *target = given_find(&session->given, to);
    bool is_same = target == source;
    struct description moved = source ? source->inode : (struct description){0};
    struct description other = target && is_exchange ? target->inode : (struct description){0};

    forget(&session->given, source);
    if (!is_same)
        given_remove(&session->given, target);
    if (moved.node)
        given_add_tentatively(session, to, &moved);
    if (other.node)
        given_add_tentatively(session, from, &other);
}
