"""A TLS file that cannot be used is named, with the cause, and without quoting a key."""

import random
import textwrap

import pytest
import trustme

from shoalfs.base.errors import UserError
from shoalfs.s3.http.tls import ServerCertificate
from shoalfs.transport.carriers.tls import TlsContexts, TlsPaths

PASTED = {
    "on one line": lambda text: text.replace("\n", " ").replace("-", "\N{EM DASH}"),
    "cut short": lambda text: text[:100] + "\n",
    "without its first line": lambda text: text.partition("\n")[2],
    "quoted in a mail": lambda text: textwrap.indent(text, "> "),
    "empty": lambda text: "",
}


@pytest.fixture
def paths(tmp_path):
    issued = (authority := trustme.CA()).issue_cert("localhost")
    for name, pem in ("ca", authority.cert_pem), ("cert", issued.cert_chain_pems[0]), ("key", issued.private_key_pem):
        pem.write_to_path(tmp_path / name)
    return TlsPaths(*(str(tmp_path / name) for name in ("ca", "cert", "key")))


@pytest.mark.parametrize("how", PASTED)
@pytest.mark.parametrize("which", ["ca", "cert", "key"])
def test_badly_pasted_file_is_named(paths, tmp_path, which, how):
    (tmp_path / which).write_text(PASTED[how]((tmp_path / which).read_text()))
    with pytest.raises(UserError, match=f"/{which}: .*PEM"):
        TlsContexts(paths)
    if which != "ca":
        with pytest.raises(UserError, match=f"/{which}: .*PEM"):
            ServerCertificate(paths.cert, paths.key)


def test_no_cut_of_a_key_is_quoted(paths, tmp_path):
    text, chance = (tmp_path / "key").read_text().strip(), random.Random(1)
    body = "".join(text.splitlines()[1:-1])
    for at in (chance.randrange(len(text)) for _ in range(100)):
        (tmp_path / "key").write_text(text[:at] + text[at + chance.randrange(5, 90) :])
        with pytest.raises(UserError) as caught:
            TlsContexts(paths)
        assert not any(body[start : start + 8] in str(caught.value) for start in range(len(body) - 8))
