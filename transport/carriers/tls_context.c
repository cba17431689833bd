/* Must accept and refuse the same peers as Python's ssl module. test_tls_handshake.py compares the two. */
#include "tls_context.h"

#include <openssl/err.h>
#include <openssl/x509v3.h>

#define CONTEXT_CAPSULE "shoalfs TLS context"

/* `Settings` of tls_session.py. Each string may be NULL. */
struct settings {
    int is_server, verifies_peer, security_level, cipher_bits;
    const char *ca_path, *ca_pem, *cert_path, *key_path;
};

const char *tls_take_failure(void)
{
    const char *reason = ERR_reason_error_string(ERR_peek_last_error());

    ERR_clear_error();
    return reason ? reason : "TLS has failed";
}

/* False unless the text has a certificate, and all of them are well formed. */
static bool trust_pem(SSL_CTX *context, const char *pem)
{
    BIO *text = BIO_new_mem_buf(pem, -1);
    bool is_added = false;
    X509 *authority;

    if (!text)
        return false;
    while ((authority = PEM_read_bio_X509(text, NULL, NULL, NULL))) {
        is_added = X509_STORE_add_cert(SSL_CTX_get_cert_store(context), authority);
        X509_free(authority);
        if (!is_added)
            break;
    }
    BIO_free(text);
    return is_added && ERR_GET_REASON(ERR_peek_last_error()) == PEM_R_NO_START_LINE;
}

/* Without a chain, OpenSSL builds and verifies one in each handshake. The peer then decodes its root, although it
 * trusts only its own copy. So a certificate that a root has signed gets an empty chain. */
static void omit_root(SSL_CTX *context)
{
    STACK_OF(X509) *chain = NULL;

    SSL_CTX_get0_chain_certs(context, &chain);
    if (chain || SSL_CTX_build_cert_chain(context, SSL_BUILD_CHAIN_FLAG_NO_ROOT) != 1)
        return;
    SSL_CTX_get0_chain_certs(context, &chain);
    if (sk_X509_num(chain) > 0) /* which intermediate authority is valid depends on the time */
        SSL_CTX_clear_chain_certs(context);
}

/* Keeps those cipher suites that the system allows and whose keys are long enough, and puts the fastest first. */
static bool choose_ciphers(SSL_CTX *context, int bits_min)
{
    STACK_OF(SSL_CIPHER) *allowed = SSL_CTX_get_ciphers(context);
    char names[512] = "";
    size_t used = 0;

    for (int round = 0; round < 2; round++) {
        for (int at = 0; at < sk_SSL_CIPHER_num(allowed) && used < sizeof names; at++) {
            const SSL_CIPHER *cipher = sk_SSL_CIPHER_value(allowed, at);
            bool is_fastest = SSL_CIPHER_get_id(cipher) == TLS1_3_CK_AES_128_GCM_SHA256;
            bool is_of_tls_1_3 = SSL_CIPHER_get_kx_nid(cipher) == NID_kx_any;

            if (is_of_tls_1_3 && is_fastest == !round && SSL_CIPHER_get_bits(cipher, NULL) >= bits_min)
                used +=
                    snprintf(names + used, sizeof names - used, "%s%s", used ? ":" : "", SSL_CIPHER_get_name(cipher));
        }
    }
    if (!used) /* an empty list would be accepted, and fail each handshake */
        ERR_put_error(ERR_LIB_SSL, 0, SSL_R_NO_CIPHERS_AVAILABLE, __FILE__, __LINE__);
    return used && SSL_CTX_set_ciphersuites(context, names);
}

static bool configure(SSL_CTX *context, const struct settings *settings)
{
    int mode = settings->verifies_peer ? SSL_VERIFY_PEER | SSL_VERIFY_FAIL_IF_NO_PEER_CERT : SSL_VERIFY_NONE;

    SSL_CTX_set_verify(context, mode, NULL);
    SSL_CTX_set_security_level(context, settings->security_level);
    SSL_CTX_set_options(context, SSL_OP_CIPHER_SERVER_PREFERENCE);
    SSL_CTX_set_mode(context, SSL_MODE_AUTO_RETRY | SSL_MODE_RELEASE_BUFFERS);
    /* Without tickets no session is resumed, so each connection has its certificate checked. */
    if (!SSL_CTX_set_min_proto_version(context, TLS1_3_VERSION) || !SSL_CTX_set_num_tickets(context, 0))
        return false;
    if (!choose_ciphers(context, settings->cipher_bits))
        return false;
    SSL_CTX_set_default_passwd_cb_userdata(context, ""); /* else OpenSSL would prompt for a passphrase */
    if (settings->ca_path && !SSL_CTX_load_verify_locations(context, settings->ca_path, NULL))
        return false;
    if (settings->cert_path && (SSL_CTX_use_certificate_chain_file(context, settings->cert_path) != 1 ||
                                SSL_CTX_use_PrivateKey_file(context, settings->key_path, SSL_FILETYPE_PEM) != 1 ||
                                SSL_CTX_check_private_key(context) != 1))
        return false;
    if (settings->ca_pem && !trust_pem(context, settings->ca_pem))
        return false;
    if (settings->cert_path)
        omit_root(context);
    return true;
}

static void drop(PyObject *capsule)
{
    SSL_CTX_free(PyCapsule_GetPointer(capsule, CONTEXT_CAPSULE));
}

/* A converter for "O&", of bytes or None. */
static int as_string(PyObject *object, char **string)
{
    *string = NULL;
    return object == Py_None || !PyBytes_AsStringAndSize(object, string, NULL);
}

PyObject *new_context(PyObject *Py_UNUSED(module), PyObject *arguments)
{
    struct settings settings;
    PyObject *capsule = NULL;
    PyThreadState *unlocked;
    SSL_CTX *context;
    bool is_good;

    if (!PyArg_ParseTuple(arguments, "ppiiO&O&O&O&", &settings.is_server, &settings.verifies_peer,
                          &settings.security_level, &settings.cipher_bits, as_string, &settings.ca_pem, as_string,
                          &settings.ca_path, as_string, &settings.cert_path, as_string, &settings.key_path))
        return NULL;
    assert(!settings.cert_path == !settings.key_path);
    unlocked = PyEval_SaveThread();
    ERR_clear_error();
    context = SSL_CTX_new(settings.is_server ? TLS_server_method() : TLS_client_method());
    is_good = context && configure(context, &settings);
    PyEval_RestoreThread(unlocked);
    if (is_good)
        capsule = PyCapsule_New(context, CONTEXT_CAPSULE, drop);
    else
        PyErr_SetString(PyExc_ValueError, tls_take_failure());
    if (!capsule)
        SSL_CTX_free(context);
    ERR_clear_error();
    return capsule;
}

static bool expect_server(SSL *ssl, const char *name, bool checks_name)
{
    X509_VERIFY_PARAM *expected = SSL_get0_param(ssl);
    ASN1_OCTET_STRING *address = a2i_IPADDRESS(name);

    ERR_clear_error();
    if (address) {
        ASN1_OCTET_STRING_free(address);
        return !checks_name || X509_VERIFY_PARAM_set1_ip_asc(expected, name);
    }
    X509_VERIFY_PARAM_set_hostflags(expected, X509_CHECK_FLAG_NO_PARTIAL_WILDCARDS);
    return SSL_set_tlsext_host_name(ssl, name) && (!checks_name || X509_VERIFY_PARAM_set1_host(expected, name, 0));
}

SSL *tls_context_open(PyObject *capsule, const char *server_name, bool checks_name)
{
    SSL_CTX *context = PyCapsule_GetPointer(capsule, CONTEXT_CAPSULE);
    SSL *ssl;

    if (!context)
        return NULL;
    /* OpenSSL would take the first for any name, and the second for any name in a domain. */
    if (server_name && (!*server_name || *server_name == '.')) {
        PyErr_SetString(PyExc_ValueError, "a server's name must not be empty or begin with a dot");
        return NULL;
    }
    ssl = SSL_new(context);
    if (!ssl || (server_name && !expect_server(ssl, server_name, checks_name))) {
        PyErr_SetString(PyExc_ConnectionError, tls_take_failure());
        SSL_free(ssl);
        return NULL;
    }
    if (server_name)
        SSL_set_connect_state(ssl);
    else
        SSL_set_accept_state(ssl);
    return ssl;
}
