/* Reads and changes the bytes of a file that is buffered here (makes.h). Each function returns false for any other
 * file, and for a change that the buffer cannot represent.
 */
#pragma once

#include "core/request.h"
#include "create/made_files.h"

handler read_made; /* READ */
handler write_made; /* WRITE */
handler allocate_made; /* FALLOCATE */

/* As ftruncate(2). */
bool resize_made(struct session *session, struct made_file *file, uint64_t handle, uint64_t size);
