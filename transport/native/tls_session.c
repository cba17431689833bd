#include "transport/native/tls_session.h"

#include <assert.h>
#include <openssl/ssl.h>
#include <sys/param.h>

bool tls_session_write(struct tls_session *session, const void *bytes, size_t size)
{
    size_t written = 0;

    if (!size)
        return true;
    if (session->key_bytes >= session->key_bytes_max) {
        /* The peer is not asked to update its key too: OpenSSL may then write while it reads, which no peer expects. */
        if (!SSL_key_update(session->ssl, SSL_KEY_UPDATE_NOT_REQUESTED))
            return false;
        session->key_bytes = 0;
    }
    session->key_bytes += roundup(size, SSL3_RT_MAX_PLAIN_LENGTH);
    if (!SSL_write_ex(session->ssl, bytes, size, &written))
        return false;
    assert(written == size);
    return true;
}
