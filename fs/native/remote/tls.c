#define _GNU_SOURCE
#include "remote/tls.h"

#include <dlfcn.h>
#include <errno.h>
#include <pthread.h>
#include <stdint.h>
#include <string.h>

#include "core/node_table.h"

#define CRYPTO_EX_INDEX_SSL 0 /* of openssl/crypto.h */
#define SSL_ERROR_WANT_READ 2 /* of openssl/ssl.h */
#define FINISHED_BYTES_MAX 64
#define SESSIONS_MAX 16384

typedef void observer(void *session, void *data, void *all_data, int index, long number, void *pointer);

static struct {
    int (*CRYPTO_get_ex_new_index)(int, long, void *, observer *on_new, void *on_copy, observer *on_free);
    void (*ERR_clear_error)(void);
    size_t (*SSL_get_finished)(const struct tls *, void *, size_t);
    int (*SSL_up_ref)(struct tls *);
    void (*SSL_free)(struct tls *);
    int (*SSL_set_fd)(struct tls *, int);
    int (*SSL_read)(struct tls *, void *, int);
    int (*SSL_write)(struct tls *, const void *, int);
    int (*SSL_get_error)(const struct tls *, int);
} openssl;

/* The sessions that may be taken, by their addresses. Any thread may free one. */
static struct {
    pthread_mutex_t lock;
    struct node_table table;
    pthread_t creator;
    bool is_observing;
} sessions = {.lock = PTHREAD_MUTEX_INITIALIZER, .table = {.entry_size = sizeof(uint64_t), .count_max = SESSIONS_MAX}};

static void on_new(void *session, void *data, void *all_data, int index, long number, void *pointer)
{
    (void)data, (void)all_data, (void)index, (void)number, (void)pointer;
    pthread_mutex_lock(&sessions.lock);
    if (pthread_equal(pthread_self(), sessions.creator))
        node_table_put(&sessions.table, (uintptr_t)session);
    pthread_mutex_unlock(&sessions.lock);
}

static void on_free(void *session, void *data, void *all_data, int index, long number, void *pointer)
{
    void *entry;

    (void)data, (void)all_data, (void)index, (void)number, (void)pointer;
    pthread_mutex_lock(&sessions.lock);
    if ((entry = node_table_find(&sessions.table, (uintptr_t)session)))
        node_table_take_out(&sessions.table, entry);
    pthread_mutex_unlock(&sessions.lock);
}

#define FIND(name) (openssl.name = dlsym(handle, #name))

bool tls_with(const char *library)
{
    void *handle;

    if (sessions.is_observing)
        return true;
    if (!(handle = dlopen(library, RTLD_NOW | RTLD_LOCAL)) || !FIND(CRYPTO_get_ex_new_index) || !FIND(ERR_clear_error) ||
        !FIND(SSL_get_finished) || !FIND(SSL_up_ref) || !FIND(SSL_free) || !FIND(SSL_set_fd) || !FIND(SSL_read) ||
        !FIND(SSL_write) || !FIND(SSL_get_error))
        return false;
    sessions.creator = pthread_self();
    sessions.is_observing = openssl.CRYPTO_get_ex_new_index(CRYPTO_EX_INDEX_SSL, 0, NULL, on_new, NULL, on_free) >= 0;
    return sessions.is_observing;
}

static bool has_sent(const struct tls *session, const void *finished, size_t size)
{
    unsigned char sent[FINISHED_BYTES_MAX];

    return size && size <= sizeof sent && openssl.SSL_get_finished(session, sent, sizeof sent) == size &&
           !memcmp(sent, finished, size);
}

struct tls *tls_take(const void *finished, size_t size, int fd)
{
    struct tls *session = NULL;

    pthread_mutex_lock(&sessions.lock);
    for (uint64_t *entry = NULL; !session && (entry = node_table_next(&sessions.table, entry));) {
        if (has_sent((struct tls *)(uintptr_t)*entry, finished, size)) {
            session = (struct tls *)(uintptr_t)*entry;
            node_table_take_out(&sessions.table, entry);
        }
    }
    pthread_mutex_unlock(&sessions.lock);
    return session && openssl.SSL_set_fd(session, fd) && openssl.SSL_up_ref(session) ? session : NULL;
}

void tls_release(struct tls *session)
{
    openssl.SSL_free(session);
}

static ssize_t outcome(const struct tls *session, int count)
{
    bool must_wait;

    if (count > 0)
        return count;
    must_wait = openssl.SSL_get_error(session, count) == SSL_ERROR_WANT_READ;
    if (!must_wait)
        openssl.ERR_clear_error(); /* or this thread's next call would seem to fail, on whatever session */
    errno = must_wait ? EAGAIN : EPROTO;
    return -1;
}

ssize_t tls_receive(struct tls *session, void *buffer, size_t size)
{
    return outcome(session, openssl.SSL_read(session, buffer, (int)size));
}

ssize_t tls_send(struct tls *session, const void *bytes, size_t size)
{
    return outcome(session, openssl.SSL_write(session, bytes, (int)size));
}
