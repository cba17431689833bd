/*
 * The inodes that Python has offered for opens (opens.h), and how often each is open.
 */
#pragma once

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#define OPEN_TABLE_MAX 262144 /* inodes; further ones are not added */

struct open_entry {
    uint64_t node; /* 0: free */
    uint32_t opens;
    bool keep; /* the kernel's cached pages are current; true after the first open here */
    bool is_transient; /* of a loaded file (loaded.h): it ends with the last RELEASE */
    uint32_t opened_in; /* the round in which it was opened last (just_opened()); 0: never */
    const char *data; /* all bytes of the file; NULL: they are not here */
    size_t size;
    void *owner; /* of the data; the code that removes the entry, or its data, releases it */
};

/* The inode's entry, new or existing; NULL if the table is full or there is no memory. Valid until the table
 * changes. */
struct open_entry *open_table_offer(uint64_t node, bool keep);

/* NULL if it is not there. The pointer is valid until the table changes. */
struct open_entry *open_table_find(uint64_t node);

/* Removes the inode. Returns its former entry; all zeros if there was none. */
struct open_entry open_table_withdraw(uint64_t node);

/* Calls the function for each inode. The table must not change meanwhile. */
void open_table_each(void (*visit)(const struct open_entry *, void *), void *argument);

void open_table_clear(void);
