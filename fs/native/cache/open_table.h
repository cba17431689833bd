/*
 * The inodes that Python has offered for opens (opens.h), and how often each is open. Only the thread that answers the kernel
 * uses this table.
 */
#pragma once

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#define OPEN_TABLE_MAX 262144 /* inodes; further ones are not added */

struct open_entry {
    uint64_t node; /* 0: free */
    uint32_t opens;
    bool keep; /* the kernel's pages are the contents; true once it was opened here */
    bool read; /* to its end, from the data, and noted */
    uint32_t opened_in; /* the round in which it was opened last (just_opened()); 0: never */
    const char *data; /* all bytes of the file; NULL: they are not here */
    size_t size;
    void *owner; /* of the data; the code that removes the entry, or its data, releases it */
};

/* The inode's entry, new or as it was; NULL if there is no room or no memory. Good as that of find. */
struct open_entry *open_table_offer(uint64_t node, bool keep);

/* NULL if it is not there. Good until the next call that changes the table. */
struct open_entry *open_table_find(uint64_t node);

/* Takes the inode out. Returns what its entry was; all zeros if it was not there. */
struct open_entry open_table_withdraw(uint64_t node);

/* Calls back for each inode, with the table unchanged meanwhile. */
void open_table_each(void (*visit)(const struct open_entry *, void *), void *argument);

void open_table_clear(void);
