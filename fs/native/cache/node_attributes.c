#include "cache/node_attributes.h"

#include <stdlib.h>

#include "core/node_table.h"
#include "core/receivers.h"

struct described {
    uint64_t node;
    struct fuse_attr *attr; /* owned; stored outside the table, because at least half of its slots are empty */
};

static struct node_table table = {.entry_size = sizeof(struct described), .count_max = NODE_ATTRIBUTES_MAX};

bool node_attributes_offer(uint64_t node, const struct fuse_attr *attr)
{
    struct described *entry = node_table_put(&table, node);

    if (!entry)
        return false;
    if (!entry->attr && !(entry->attr = malloc(sizeof *attr))) {
        node_table_take_out(&table, entry);
        return false;
    }
    *entry->attr = *attr;
    return true;
}

struct fuse_attr *node_attributes_find(uint64_t node)
{
    const struct described *entry = node_table_find(&table, node);

    return entry ? entry->attr : NULL;
}

void node_attributes_withdraw(uint64_t node)
{
    struct described *entry = node_table_find(&table, node);

    if (entry) {
        receivers_flush();
        free(entry->attr);
        node_table_take_out(&table, entry);
    }
}

void node_attributes_withdraw_all(void)
{
    receivers_flush();
    for (struct described *entry = NULL; (entry = node_table_next(&table, entry));)
        free(entry->attr);
    node_table_clear(&table);
}
