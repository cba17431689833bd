/* Answers requests about a file that was created locally and that Python has not taken over yet (makes.h). Each
 * handler returns false for any other file, and for all that is unusual.
 */
#pragma once

#include "core/request.h"

handler describe_made; /* GETATTR */
handler set_made; /* SETATTR */
handler write_made; /* WRITE, at the end */
handler deny_attribute_of_made; /* GETXATTR */
handler close_made; /* FLUSH and RELEASE */
