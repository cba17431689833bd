#include "transport/native/tls_sessions.h"

#include <openssl/ssl.h>
#include <pthread.h>
#include <stdlib.h>
#include <string.h>
#include <sys/queue.h>

/* Lives as long as its session, which any thread may free. */
struct note {
    LIST_ENTRY(note) link;
    SSL *session; /* NULL once it is taken */
    pthread_t creator;
};

static pthread_mutex_t mutex = PTHREAD_MUTEX_INITIALIZER;
static LIST_HEAD(, note) notes; /* the newest first, so a search ends soon */

static void lock(void)
{
    pthread_mutex_lock(&mutex);
}

static void unlock(void)
{
    pthread_mutex_unlock(&mutex);
}

static void on_new(void *session, void *data, CRYPTO_EX_DATA *all_data, int index, long number, void *pointer)
{
    struct note *note = malloc(sizeof *note);

    (void)data, (void)number, (void)pointer;
    if (!note || !CRYPTO_set_ex_data(all_data, index, note)) {
        free(note);
        return;
    }
    *note = (struct note){.session = session, .creator = pthread_self()};
    lock();
    LIST_INSERT_HEAD(&notes, note, link);
    unlock();
}

/* SSL_dup() would let two sessions share a note. The copy keeps its own. */
#if OPENSSL_VERSION_NUMBER >= 0x30000000
static int on_copy(CRYPTO_EX_DATA *to, const CRYPTO_EX_DATA *from, void **data, int index, long number, void *pointer)
#else
static int on_copy(CRYPTO_EX_DATA *to, const CRYPTO_EX_DATA *from, void *data, int index, long number, void *pointer)
#endif
{
    (void)from, (void)number, (void)pointer;
    *(void **)data = CRYPTO_get_ex_data(to, index);
    return 1;
}

static void on_free(void *session, void *data, CRYPTO_EX_DATA *all_data, int index, long number, void *pointer)
{
    struct note *note = data;

    (void)session, (void)all_data, (void)index, (void)number, (void)pointer;
    if (!note)
        return;
    lock();
    LIST_REMOVE(note, link);
    unlock();
    free(note);
}

static void observe(void)
{
    if (!pthread_atfork(lock, unlock, unlock))
        SSL_get_ex_new_index(0, NULL, on_new, on_copy, on_free);
}

void tls_sessions_observe(void)
{
    static pthread_once_t once = PTHREAD_ONCE_INIT;

    pthread_once(&once, observe);
}

/* The binding is the client's Finished message, on both sides. */
static bool has_binding(const SSL *session, const void *binding, size_t size, bool is_server)
{
    unsigned char finished[EVP_MAX_MD_SIZE];

    return SSL_is_server(session) == is_server && size && size <= sizeof finished &&
           (is_server ? SSL_get_peer_finished : SSL_get_finished)(session, finished, sizeof finished) == size &&
           !memcmp(finished, binding, size);
}

SSL *tls_sessions_take(const void *binding, size_t size, bool is_server)
{
    SSL *session = NULL;

    lock();
    for (struct note *note = LIST_FIRST(&notes); note && !session; note = LIST_NEXT(note, link)) {
        if (note->session && pthread_equal(note->creator, pthread_self()) &&
            has_binding(note->session, binding, size, is_server) && SSL_up_ref(note->session)) {
            session = note->session;
            note->session = NULL;
        }
    }
    unlock();
    return session;
}
