"""Lists of paths, as people save them."""

import os

import pytest

from shoalfs.base.errors import UserError
from shoalfs.host.path_list import read_paths


@pytest.fixture
def paths(tmp_path):
    names = [str(tmp_path / name) for name in ("a b.tar", "größe", "日本\u2028語")]
    for name in names:
        open(name, "wb").close()
    return names


def read(tmp_path, data):
    (tmp_path / "list").write_bytes(data)
    return read_paths(str(tmp_path / "list"))


@pytest.mark.parametrize("end", ["\n", "\r\n", "\r"])
def test_list_is_read_with_any_line_ends(tmp_path, paths, end):
    assert read(tmp_path, end.join([*paths, "", ""]).encode("utf-8-sig")) == paths


def test_list_of_find_print0_has_exact_names(tmp_path):
    names = [os.fsencode(tmp_path) + name for name in (b"/line\n", b"/\xff")]
    for name in names:
        open(name, "wb").close()
    assert read(tmp_path, b"".join(name + b"\0" for name in names)) == list(map(os.fsdecode, names))


@pytest.mark.parametrize(
    ("line", "encoding", "cause"),
    [
        ("{}/none", "utf-8", "No such file"),
        ("{}/größe ", "utf-8", "spaces"),
        ('"{}/größe"', "utf-8", "quotes"),
        ("{}\\größe", "utf-8", "backslash"),
        ("{}/größe;7", "utf-8", "columns"),
        ("{}/größe", "cp1252", "UTF-8"),
        ("{}/gro\u0308ße", "utf-8", "NFC"),
    ],
)
def test_missing_path_is_named_with_line_and_cause(tmp_path, paths, line, encoding, cause):
    with pytest.raises(UserError, match=f"line 2: .*: .*{cause}"):
        read(tmp_path, f"{paths[0]}\n{line.format(tmp_path)}\n".encode(encoding))


def test_utf16_is_refused(tmp_path, paths):
    with pytest.raises(UserError, match="UTF-8"):
        read(tmp_path, paths[0].encode("utf-16"))


def test_comments_are_skipped_unless_a_file_has_that_name(tmp_path, paths, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "#draft#").touch()
    assert read(tmp_path, f"# for the job\n{paths[0]}\n#draft#\n".encode()) == [paths[0], "#draft#"]


def test_list_past_its_limits_is_refused(tmp_path, monkeypatch):
    with open(tmp_path / "large", "wb") as file:
        file.truncate(4 << 30)
    with pytest.raises(UserError, match="larger than 256 MiB: name directories"):
        read_paths(str(tmp_path / "large"))
    with pytest.raises(UserError, match="more than 4,000,000 lines"):
        read(tmp_path, b"/\n" * 4_000_001)
    monkeypatch.setattr("shoalfs.host.path_list.LIST_BYTES_MAX", 1 << 20)
    with pytest.raises(UserError, match="larger than 1 MiB"):
        read_paths("/dev/zero")
