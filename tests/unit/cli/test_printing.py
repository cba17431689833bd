"""What users call their files does not write to an operator's terminal, make lines of its own, or break JSON."""

import base64
import json
import os
import subprocess
import sys

import pytest

from shoalfs.base.printable import printable
from shoalfs.cli import output
from shoalfs.process.progress import say

HOSTILE = os.fsdecode(b"\x1b[2Jx\r\nfsck: clean: 1 inodes\x07\x9b\xe9\xe2\x80\xae")
SHOWN = r"\x1b[2Jx\x0d\x0afsck: clean: 1 inodes\x07\x9b\xe9\u202e"


@pytest.mark.parametrize(
    ("text", "shown"),
    [
        (HOSTILE, SHOWN),
        ("data set \u4e2d\u6587 \xe9 \U0001f469\u200d\U0001f52c.txt", None),
        ("a\x85b\u2028c", r"a\x85b\u2028c"),
        ("half \ud800 pair", r"half \ud800 pair"),
    ],
)
def test_only_what_is_no_text_is_written_out(text, shown):
    assert printable(text) == (text if shown is None else shown)


def test_everything_that_is_printed_is_one_line_for_each_line(capsys):
    output.print_line(f"damaged: {HOSTILE}")
    say(f"restored {HOSTILE}")
    output.print_table(("path", "size"), [(HOSTILE, 1)])
    out, err = capsys.readouterr()
    assert err == f"restored {SHOWN}\n"
    assert out.splitlines()[0] == f"damaged: {SHOWN}"
    assert len(out.splitlines()) == 3
    assert SHOWN in out.splitlines()[2]


def test_json_is_unicode_and_has_the_exact_bytes_beside_it(capsys):
    output.print_json([{"path": HOSTILE, "size": 1, "inner": {"names": [HOSTILE, "a"]}}, {"path": "plain \xe9"}])
    first, second = json.loads(capsys.readouterr().out)
    json.dumps([first, second], ensure_ascii=False).encode()  # strict: no lone surrogates
    assert base64.b64decode(first["path_base64"]) == os.fsencode(HOSTILE)
    assert first["path"].startswith("\x1b[2Jx\r\n")
    assert "\ufffd" in first["path"]
    assert second == {"path": "plain \xe9"}


@pytest.mark.long
@pytest.mark.parametrize("encoding", ["utf-8:strict", "ascii:strict", "latin-1:strict"])
def test_error_about_a_name_is_one_line_on_any_terminal(encoding):
    done = subprocess.run(
        [sys.executable, "-m", "shoalfs", "info", b"/nowhere/\xe9\n\x1b\xe4\xb8\xad"],
        capture_output=True,
        check=False,
        env=os.environ | {"PYTHONIOENCODING": encoding},
    )
    assert done.returncode == 2, done.stderr
    assert done.stderr.count(b"\n") == 1
    assert rb"/nowhere/\xe9\x0a\x1b" in done.stderr


@pytest.mark.parametrize("encoding", ["utf-8:strict", "ascii:strict"])
def test_a_table_is_printed_whatever_the_terminal_takes(encoding):
    code = (
        "from shoalfs import __main__ as entry\n"
        "from shoalfs.cli.output import print_table\n"
        "entry.app = lambda **_: print_table(('path',), [('\\u4e2d\\udce9',), ('last',)])\n"
        "entry.main([])\n"
    )
    done = subprocess.run(
        [sys.executable, "-c", code], capture_output=True, check=False, env=os.environ | {"PYTHONIOENCODING": encoding}
    )
    assert done.stderr == b""
    assert done.stdout.split()[-1] == b"last"


@pytest.mark.parametrize("count", [0, 1, 1000, 2001])
def test_streamed_json_is_that_of_the_whole_list(capsys, count):
    rows = [{"path": f"\udcff{number}"} for number in range(count)]
    output.print_json(rows)
    whole = capsys.readouterr().out
    output.print_json_list(iter(rows))
    assert capsys.readouterr().out == whole
