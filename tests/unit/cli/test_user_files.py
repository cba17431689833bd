"""Each file that a user edits: ordinary variants work, a wrong line is named, and no size is a problem."""

import gzip
import ssl
import textwrap
from contextlib import suppress

import pytest
import trustme
from cryptography.hazmat.primitives import serialization as formats

from shoalfs.base.errors import UserError
from shoalfs.base.printable import printable
from shoalfs.chunkserver.cache.group import Group, new_group
from shoalfs.chunkserver.objects.bucket import StoreAway
from shoalfs.chunkserver.objects.credentials import aws_keys
from shoalfs.mds.backup import dump_format
from shoalfs.process.config import load, read_tables
from shoalfs.s3.http.tls import ServerCertificate
from shoalfs.transport.carriers.tls import TlsContexts, TlsPaths, own_certificate_ends

PEERS = ("tcp:gpu1:7420", "tcp:gpu2:7420", "tcp:[fd00::3]:7420")
CREDENTIALS = "[default]\naws_access_key_id = id\naws_secret_access_key = secret\nregion = here\n"
VARIANTS = {
    "crlf": lambda text: text.replace("\n", "\r\n"),
    "mark": lambda text: f"\ufeff{text}",
    "space behind": lambda text: text.replace("\n", " \t\n", 2),
    "indented": lambda text: text.replace("\n", "\n  ", 2),
    "comments": lambda text: "# ours\n\n" + text.replace("\n", "  # old\n", 2),
    "no last line end": str.rstrip,
}


@pytest.fixture
def saved(tmp_path):
    def save(content, name="file"):
        (path := tmp_path / name).write_bytes(content if isinstance(content, bytes) else content.encode())
        path.chmod(0o600)
        return str(path)

    return save


def keys_in(path):
    keys = aws_keys({}, path)
    return keys.access_key_id, keys.secret_access_key


@pytest.mark.parametrize("variant", VARIANTS)
def test_ordinary_variant_means_the_same(saved, variant):
    changed = VARIANTS[variant]
    assert Group(saved(changed(new_group(PEERS).decode()))).addresses == PEERS
    assert keys_in(saved(changed(CREDENTIALS))) == ("id", "secret")
    assert read_tables(saved(changed("[mds]\nnode = 1\nreplicas = 2\n"))) == {"mds": {"node": 1, "replicas": 2}}


def test_credentials_may_be_quoted_and_have_nested_settings(saved):
    text = CREDENTIALS.replace("= secret", '= "secret"') + "s3 =\n  region = a\nsts =\n  region = b\n"
    assert keys_in(saved(text.replace("[default]", "[profile default]"))) == ("id", "secret")


@pytest.mark.parametrize("line", ["per gpu9:7420", "peer gpu9", "peer gpu8:7420 gpu9:7420", "gpu9:7420", "peer"])
def test_wrong_line_of_a_group_is_named(saved, line):
    text = new_group(PEERS).decode()
    with pytest.raises(UserError, match="line 2: expected"):
        Group(saved(text.replace("\n", f"\n{line}\n", 1)))
    with pytest.raises(UserError, match=f"line {len(text.splitlines()) + 1}: expected"):
        Group(saved(text + line))


@pytest.mark.parametrize(
    ("text", "line"), [(f"{CREDENTIALS}hidden\n", 5), (f"{CREDENTIALS}region = hidden\n", 5), ("\nkey = hidden", 2)]
)
def test_wrong_line_of_credentials_is_named_and_not_shown(saved, text, line):
    with pytest.raises(StoreAway, match=f"line {line}") as met:
        keys_in(saved(text))
    assert "hidden" not in str(met.value).rpartition("/")[2]


def test_nodes_of_a_joined_machine_may_have_comments_and_a_wrong_line_is_named(saved, tmp_path):
    config = saved(f'[cluster]\ndirectory = "{tmp_path}"\n')
    saved(text := "\ufeff# moved\r\n tcp:a:1 \r\n\r\n", "nodes")
    assert load(config).mount.mds == ("tcp:a:1",)
    saved(f"{text}b\n", "nodes")
    with pytest.raises(UserError, match="line 4: expected"):
        load(config)


READERS = [Group, keys_in, read_tables, lambda path: TlsContexts(TlsPaths(path, path, path)).dialler]


@pytest.mark.parametrize("read", [*READERS, lambda path: ServerCertificate(path, path)])
def test_endless_file_and_utf16_are_refused_with_the_cause(saved, read):
    with pytest.raises((UserError, StoreAway), match=r"larger than \d MiB"):
        read("/dev/zero")
    with pytest.raises((UserError, StoreAway), match=r"save it as UTF-8|must be in PEM"):
        read(saved(CREDENTIALS.encode("utf-16")))


@pytest.mark.parametrize(
    ("encoding", "protection", "cause"),
    [
        ("PEM", formats.BestAvailableEncryption(b"x"), "passphrase"),
        ("DER", formats.NoEncryption(), "must be in PEM"),
    ],
)
def test_key_in_another_form_is_refused_with_the_cause(saved, encoding, protection, cause):
    authority = trustme.CA()
    key = formats.load_pem_private_key(authority.private_key_pem.bytes(), None)
    cert = saved(authority.cert_pem.bytes(), "cert")
    path = saved(key.private_bytes(getattr(formats.Encoding, encoding), formats.PrivateFormat.PKCS8, protection))
    for read in (lambda: TlsContexts(TlsPaths(cert, cert, path)).dialler, lambda: ServerCertificate(cert, path)):
        with pytest.raises(UserError, match=cause):
            read()


def pasted(*blobs, before="    "):
    """The first as it is, and the others with ``before`` in front of each line."""
    first, *others = (blob.bytes().decode() for blob in blobs)
    return first + textwrap.indent("".join(others), before)


@pytest.mark.parametrize("indentation", [" ", "    ", "\t"])
def test_indented_authority_and_link_of_a_chain_count(saved, indentation):
    root = trustme.CA()
    own = root.create_child_ca().issue_cert("localhost")
    ca = saved(pasted(trustme.CA().cert_pem, root.cert_pem, before=indentation), "ca")
    cert = saved(pasted(*own.cert_chain_pems, before=indentation), "cert")
    key = saved(own.private_key_pem.bytes(), "key")
    own_certificate_ends(TlsPaths(ca, cert, key))  # shakes hands with itself

    there, back = ssl.MemoryBIO(), ssl.MemoryBIO()
    trusting = ssl.create_default_context(cadata=root.cert_pem.bytes().decode())
    browser = trusting.wrap_bio(back, there, server_hostname="localhost")
    for side in (browser, ServerCertificate(cert, key).context.wrap_bio(there, back, server_side=True)):
        with suppress(ssl.SSLWantReadError):
            side.do_handshake()
    browser.do_handshake()


@pytest.mark.parametrize("lines", [1, -1])
def test_authority_that_is_commented_out_is_not_trusted(saved, lines):
    own = (retired := trustme.CA()).issue_cert("localhost")
    comment = f"\n{retired.cert_pem.bytes().decode()}".replace("\n", "\n# ", lines)
    ca = saved(pasted(trustme.CA().cert_pem, trustme.CA().cert_pem) + comment, "ca")
    both = saved(own.private_key_and_cert_chain_pem.bytes())
    with pytest.raises(UserError, match="refused by others"):
        own_certificate_ends(TlsPaths(ca, both, both))


@pytest.mark.parametrize(
    ("line", "cause"),
    [(gzip.compress(b"{}", mtime=0), "compressed"), (b"{}\r\n", "line ends"), ("{}".encode("utf-16"), "encoding")],
)
def test_dump_that_was_converted_is_refused_with_the_cause(line, cause):
    with pytest.raises(UserError, match=f"line 1 .*{cause}"):
        dump_format.read_header(line)


def test_message_with_an_enormous_name_keeps_its_ends():
    shown = printable(f"sync: {'n' * 900_000}: File name too long")
    assert (shown[:7], shown[-21:], len(shown) < 1_000) == ("sync: n", "n: File name too long", True)
