#include "requests.h"

#include "transport/native/msgpack.h"

static void decode_name(struct request *request, struct unpacker *from, size_t at)
{
    request->inos[at] = unpack_uint(from);
    request->names[at].at = unpack_bytes(from, &request->names[at].size);
}

int request_decode(struct request *request, const struct frame *frame, const unsigned char *control)
{
    struct unpacker from = {.at = control, .left = frame->control_bytes};
    size_t fields = unpack_array(&from), known;

    request->index = unpack_uint(&from);
    if (frame->method == METHOD_READER_LOOKUP) {
        request->method = LOOKUP;
        decode_name(request, &from, 0);
        request->with_content = unpack_is_true(&from);
        known = 4;
    } else if (frame->method == METHOD_READER_LIST) {
        request->method = LIST;
        request->ino = unpack_uint(&from);
        request->cookie = unpack_uint(&from);
        request->count = unpack_uint(&from);
        request->end_cookie = unpack_uint(&from);
        request->names_only = unpack_is_true(&from);
        known = 6;
    } else if (frame->method == METHOD_READER_FETCH) {
        request->method = FETCH;
        if ((request->count = unpack_array(&from)) > FETCH_BATCH_MAX)
            return CODE_BAD_MESSAGE;
        for (size_t at = 0; at < request->count; at++)
            request->inos[at] = unpack_uint(&from);
        known = 2;
    } else if (frame->method == METHOD_READER_LOOKUP_MANY) {
        request->method = LOOKUP_MANY;
        if ((request->count = unpack_array(&from)) > FETCH_BATCH_MAX)
            return CODE_BAD_MESSAGE;
        for (size_t at = 0; at < request->count; at++) {
            if (unpack_array(&from) != 2)
                return CODE_BAD_MESSAGE;
            decode_name(request, &from, at);
        }
        request->with_content = unpack_is_true(&from);
        known = 3;
    } else {
        return CODE_DECLINED;
    }
    if (fields < known)
        return CODE_BAD_MESSAGE;
    unpack_skip(&from, fields - known);
    return from.failed || from.left ? CODE_BAD_MESSAGE : 0;
}
