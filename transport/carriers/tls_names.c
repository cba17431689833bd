/*
 * What a certificate says. Names are spelt as Python's getpeercert() spells them. The cluster stores a digest of that
 * text as the identity of a machine (base/certificate.py), so the spelling must not change.
 */
#include "tls_names.h"

#include <openssl/err.h>
#include <openssl/x509v3.h>
#include <stdbool.h>

#define TEXT_BYTES_MAX 2047

/* Takes the reference to ``item``. If that is NULL, so is the list afterwards. */
static void append(PyObject **list, PyObject *item)
{
    if (!item || PyList_Append(*list, item))
        Py_CLEAR(*list);
    Py_XDECREF(item);
}

static PyObject *malformed(void)
{
    return PyErr_Format(PyExc_ValueError, "a name is malformed");
}

static PyObject *attribute(const X509_NAME_ENTRY *entry)
{
    char kind[TEXT_BYTES_MAX];
    int kind_bytes = OBJ_obj2txt(kind, sizeof kind, X509_NAME_ENTRY_get_object(entry), false);
    unsigned char *value;
    Py_ssize_t size;
    PyObject *result;

    if (kind_bytes < 0 || kind_bytes >= TEXT_BYTES_MAX)
        return malformed();
    size = ASN1_STRING_to_UTF8(&value, X509_NAME_ENTRY_get_data(entry));
    if (size < 0)
        return malformed();
    result = Py_BuildValue("iss#", X509_NAME_ENTRY_set(entry), kind, value, size);
    OPENSSL_free(value);
    return result;
}

static PyObject *attributes(const X509_NAME *name)
{
    PyObject *list = PyList_New(0);

    for (int i = 0; list && i < X509_NAME_entry_count(name); i++)
        append(&list, attribute(X509_NAME_get_entry(name, i)));
    return list;
}

/* With its length, so that a zero byte cannot cut one name down to another. */
static PyObject *literal_name(const char *kind, const ASN1_STRING *text)
{
    return Py_BuildValue("ss#", kind, ASN1_STRING_get0_data(text), (Py_ssize_t)ASN1_STRING_length(text));
}

/* OpenSSL prints KIND:VALUE. */
static PyObject *printed_name(GENERAL_NAME *name)
{
    BIO *printed = BIO_new(BIO_s_mem());
    char line[TEXT_BYTES_MAX];
    const char *colon = NULL;

    if (!printed)
        return PyErr_NoMemory();
    if (GENERAL_NAME_print(printed, name) && BIO_gets(printed, line, sizeof line) > 0)
        colon = strchr(line, ':');
    BIO_free(printed);
    if (!colon)
        return malformed();
    if (name->type == GEN_IPADD) /* OpenSSL 1.1.1 ends an IPv6 address with a newline */
        line[strcspn(line, "\n")] = '\0';
    return Py_BuildValue("s#s", line, (Py_ssize_t)(colon - line), colon + 1);
}

static PyObject *alternative_name(GENERAL_NAME *name)
{
    switch (name->type) {
    case GEN_DNS:
        return literal_name("DNS", name->d.dNSName);
    case GEN_URI:
        return literal_name("URI", name->d.uniformResourceIdentifier);
    case GEN_EMAIL:
        return literal_name("email", name->d.rfc822Name);
    case GEN_DIRNAME:
        return Py_BuildValue("sN", "DirName", attributes(name->d.directoryName));
    default:
        return printed_name(name);
    }
}

static PyObject *alternative_names(const X509 *certificate)
{
    int found;
    GENERAL_NAMES *names = X509_get_ext_d2i(certificate, NID_subject_alt_name, &found, NULL);
    PyObject *list;

    if (!names) /* a certificate without a role has all rights, so a failure must not look like an absence */
        return found == -1 ? PyList_New(0) : malformed();
    list = PyList_New(0);
    for (int i = 0; list && i < sk_GENERAL_NAME_num(names); i++)
        append(&list, alternative_name(sk_GENERAL_NAME_value(names, i)));
    GENERAL_NAMES_free(names);
    return list;
}

PyObject *describe_certificate(X509 *certificate)
{
    unsigned char *der = NULL;
    Py_ssize_t size = i2d_X509(certificate, &der);
    PyObject *subject = size < 0 ? PyErr_NoMemory() : attributes(X509_get_subject_name(certificate));
    PyObject *others = subject ? alternative_names(certificate) : NULL;
    PyObject *result = others ? Py_BuildValue("y#OO", der, size, subject, others) : NULL;

    Py_XDECREF(others);
    Py_XDECREF(subject);
    OPENSSL_free(der);
    return result;
}

PyObject *certificate_terms(PyObject *Py_UNUSED(module), PyObject *arguments)
{
    const unsigned char *der;
    Py_ssize_t size;
    X509 *certificate;
    struct tm end;
    bool is_read, may_serve;

    if (!PyArg_ParseTuple(arguments, "y#", &der, &size))
        return NULL;
    certificate = d2i_X509(NULL, &der, size);
    is_read = certificate && ASN1_TIME_to_tm(X509_get0_notAfter(certificate), &end);
    /* A certificate that lists no purposes has all bits. */
    may_serve = is_read && (X509_get_extended_key_usage(certificate) & (XKU_SSL_SERVER | XKU_ANYEKU));
    X509_free(certificate);
    ERR_clear_error();
    if (!is_read)
        return PyErr_Format(PyExc_ValueError, "a certificate is malformed");
    return Py_BuildValue("(iiiiii)O", end.tm_year + 1900, end.tm_mon + 1, end.tm_mday, end.tm_hour, end.tm_min,
                         end.tm_sec, may_serve ? Py_True : Py_False);
}
