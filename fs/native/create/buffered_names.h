/* Looks up and changes the names of the files that are buffered here (creates.h). */
#pragma once

#include "core/request.h"
#include "create/granted.h"

handler lookup_here; /* LOOKUP of such a file, or of a name that does not exist */
handler rename_buffered; /* RENAME and RENAME2, to a name that does not exist */

/* Replies with the file's entry. The kernel may cache no name of a shared directory. */
void reply_buffered_entry(struct session *session, struct request *request, const struct grant *grant,
                          const struct buffered_file *file);

/* The file has got its name at its ``directory_ns``. The directory has so many ``more`` entries. */
void show_in_directory(struct session *session, struct grant *grant, struct buffered_file *file, int more);
