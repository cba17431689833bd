"""A bundle holds no secret, is bounded, and is made whatever is broken."""

import os
import tarfile

import pytest

from shoalfs.base.errors import UserError
from shoalfs.cli.reports import bundle
from shoalfs.cli.reports.bundle import redacted


@pytest.mark.parametrize(
    "text",
    [
        "https://me:a/HIDDEN@store.example",
        "GET https://store.example/b?sv=1&sig=HIDDEN failed",
        "GET /b/k?X-Amz-Signature=HIDDEN",
        "aws_secret_access_key = HIDDEN",
        "AccountKey=HIDDEN;",
        '{"message": "{\\"session_token\\": \\"HIDDEN\\"}"}',
        "Authorization: Bearer HIDDEN",
        "-----BEGIN EC PRIVATE KEY-----\nab+/\nHIDDEN\n-----END EC PRIVATE KEY-----",
        "-----BEGIN PRIVATE KEY-----\\x0aHIDDEN",
    ],
)
def test_secret_is_removed(text):
    assert "HIDDEN" not in redacted(text)


def test_paths_and_addresses_stay():
    text = 'key = "/etc/host.key"\ncredentials_file = "/etc/c"\nendpoint = "https://store.example:9000"'
    assert redacted(text) == text


@pytest.mark.long
def test_broken_parts_are_named_and_no_secret_is_packed(tmp_path):
    conf, log = tmp_path / "conf", tmp_path / "log"
    conf.mkdir()
    log.mkdir()
    (conf / "s3.key").write_text("HIDDEN")
    (conf / "bad.toml").write_text("[mds # HIDDEN")
    (conf / "a.toml").write_text('# HIDDEN\n[[chunkserver.targets]]\npath = "/a"\nendpoint = "https://me:HIDDEN@store"')
    (log / "long.log").write_bytes(b"a line\n" * 400_000 + b"\xff password=HIDDEN last\n")
    (log / "link.log").symlink_to(conf / "s3.key")
    os.mkfifo(log / "pipe.log")
    parts = bundle.parts([], None, str(tmp_path))
    quick = {name: part for name, part in parts.items() if name.endswith((".log", ".toml", "status.json"))}
    missing = bundle.write(str(tmp_path / "b.tar.gz"), quick)
    assert set(missing) == {"cluster/status.json", "config/bad.toml", "log/link.log", "log/pipe.log"}
    with tarfile.open(tmp_path / "b.tar.gz") as archive:
        packed = {entry.name.removeprefix("shoal-debug/"): archive.extractfile(entry).read() for entry in archive}
    assert [name for name, data in packed.items() if b"HIDDEN" in data] == []
    assert b"no cluster in this directory" in packed["missing.txt"]
    assert b"@store" in packed["config/a.toml"]
    assert packed["log/long.log"].endswith(b"last\n")
    assert abs(len(packed["log/long.log"]) - bundle.LOG_BYTES_MAX) < 20


@pytest.mark.parametrize(("name", "why"), [("there", "exists"), ("no/b.tar.gz", "No such file")])
def test_wrong_file_is_refused(tmp_path, name, why):
    (tmp_path / "there").write_text("mine")
    with pytest.raises(UserError, match=why):
        bundle.write(str(tmp_path / name), {})
    assert [path.read_text() for path in tmp_path.iterdir()] == ["mine"]
