/* Reads and changes the bytes of a file that is buffered here (creates.h). Each function returns false for any other
 * file, and for a change that the buffer cannot represent.
 */
#pragma once

#include "core/request.h"
#include "create/buffered_files.h"

handler read_buffered; /* READ */
handler write_buffered; /* WRITE */
handler allocate_buffered; /* FALLOCATE */

/* As ftruncate(2). */
bool resize_buffered(struct session *session, struct buffered_file *file, uint64_t handle, uint64_t size);
