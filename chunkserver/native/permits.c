#include "permits.h"

#include <endian.h>
#include <openssl/err.h>
#include <openssl/evp.h>
#include <stdlib.h>
#include <string.h>

struct __attribute__((packed)) head { /* big-endian; a permit has its hash in place of ``chunk`` */
    uint64_t number;
    uint32_t count;
    uint64_t chunk;
};

struct permits {
    struct evp_mac_ctx_st *keyed;
    size_t name_bytes, serials_bytes;
    unsigned char bytes[]; /* the name, then the serials */
};

#if OPENSSL_VERSION_NUMBER >= 0x30000000
static bool set_key(struct permits *permits, const void *key, size_t key_bytes)
{
    EVP_MAC *blake2b = EVP_MAC_fetch(NULL, "BLAKE2BMAC", NULL);
    OSSL_PARAM size[] = {OSSL_PARAM_size_t("size", &(size_t){PERMIT_HASH_BYTES}), OSSL_PARAM_END};

    permits->keyed = blake2b ? EVP_MAC_CTX_new(blake2b) : NULL;
    EVP_MAC_free(blake2b);
    return permits->keyed && EVP_MAC_init(permits->keyed, key, key_bytes, size);
}

static bool is_signed(const struct permits *permits, const struct head *head, const unsigned char *shown)
{
    EVP_MAC_CTX *mac = EVP_MAC_CTX_dup(permits->keyed);
    unsigned char hash[PERMIT_HASH_BYTES];
    size_t size;
    bool is_made = mac && EVP_MAC_update(mac, (const void *)head, sizeof *head) &&
                   EVP_MAC_update(mac, permits->bytes, permits->name_bytes) &&
                   EVP_MAC_final(mac, hash, &size, sizeof hash);

    EVP_MAC_CTX_free(mac);
    return is_made && !CRYPTO_memcmp(hash, shown, sizeof hash);
}
#else
#define set_key(permits, key, key_bytes) ((void)key, (void)key_bytes, false)
#define is_signed(permits, head, shown) false
#define EVP_MAC_CTX_free(keyed) (void)keyed
#endif

struct permits *permits_new(const void *key, size_t key_bytes, const char *name, size_t name_bytes, const void *serials,
                            size_t serials_bytes)
{
    struct permits *permits = serials_bytes ? malloc(sizeof *permits + name_bytes + serials_bytes) : NULL;

    if (!permits)
        return NULL;
    *permits = (struct permits){.name_bytes = name_bytes, .serials_bytes = serials_bytes};
    memcpy(mempcpy(permits->bytes, name, name_bytes), serials, serials_bytes);
    if (set_key(permits, key, key_bytes))
        return permits;
    ERR_clear_error();
    permits_free(permits);
    return NULL;
}

void permits_free(struct permits *permits)
{
    if (permits)
        EVP_MAC_CTX_free(permits->keyed);
    free(permits);
}

static bool has_serial(const struct permits *permits, uint64_t serial)
{
    for (size_t at = 0; at + sizeof serial <= permits->serials_bytes; at += sizeof serial)
        if (!memcmp(permits->bytes + permits->name_bytes + at, &serial, sizeof serial))
            return true;
    return false;
}

bool permits_allow(const struct permits *permits, const unsigned char *permit, uint64_t chunk)
{
    uint64_t sequence = chunk & CHUNK_SEQUENCE_MAX, first;
    struct head head;
    bool covers;

    if (!permits || !permit)
        return false;
    memcpy(&head, permit, offsetof(struct head, chunk));
    head.chunk = head.count ? 0 : htobe64(chunk);
    first = be64toh(head.number);
    covers =
        head.count ? sequence >= first && sequence - first < be32toh(head.count) : has_serial(permits, head.number);
    return covers && is_signed(permits, &head, permit + PERMIT_BYTES - PERMIT_HASH_BYTES);
}
