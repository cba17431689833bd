"""A token survives a terminal, and what is no token is refused in one line that does not repeat it."""

import base64
import binascii
import io
import textwrap

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from shoalfs.base.errors import UserError
from shoalfs.cli.cluster.join_token import JoinToken, parse, read

TOKEN = JoinToken(("tcp:10.0.0.1:7400", "tcp:[fd00::2]:7400"), bytes(range(32)), b"\xff" * 16, "storage", 1_800_000_000)


def test_token_is_one_word_that_a_shell_leaves_alone():
    assert parse(f" {TOKEN}\n") == TOKEN
    assert str(TOKEN).replace("-", "").replace("_", "").isalnum()


@pytest.mark.parametrize("around", ["{}", '"{}"', "'{}'", "`{}`", "\u201c{}\u201d", "\ufeff{}\r\n", "\n  {}  \n\n"])
@pytest.mark.parametrize("wrap", ["", "\n", "\r\n", " \\\n    "])
def test_pasted_token_may_be_quoted_and_wrapped(around, wrap):
    text = around.format(wrap.join(textwrap.wrap(str(TOKEN), 40, break_on_hyphens=False)))
    assert parse(text) == read(io.StringIO(text)) == TOKEN


def test_no_line_is_awaited_behind_a_whole_token_or_an_empty_line():
    lines = io.StringIO(f"{TOKEN}\n{str(TOKEN)[:50]}\n\nrest")
    assert read(lines) == TOKEN
    with pytest.raises(UserError, match="truncated"):
        read(lines)
    assert lines.read() == "rest"


@pytest.mark.long
@pytest.mark.parametrize(("text", "cause"), [(f"shoal cluster join {TOKEN}", "text before"), ("x\n" * 9000, "8,192")])
def test_refusal_of_other_text_names_the_cause(text, cause):
    with pytest.raises(UserError, match=cause):
        read(io.StringIO(text))


def test_token_that_is_cut_off_or_changed_is_refused():
    text = str(TOKEN)
    changed = [f"{text[:at]}{'B' if text[at] == 'A' else 'A'}{text[at + 1 :]}" for at in range(len(text) - 1)]
    for wrong in (*(text[:length] for length in range(len(text))), *changed, text * 100, "shoal1-ä"):
        with pytest.raises(UserError, match=r"^token: [^\n]{,120}$"):
            parse(wrong)


@pytest.mark.parametrize("field", [{"nodes": ()}, {"nodes": ("unix:/run/s",)}, {"nodes": ("tcp:a",)}, {"role": "root"}])
def test_token_with_a_value_that_no_cluster_gives_is_refused(field):
    with pytest.raises(UserError):
        parse(str(msgspec.structs.replace(TOKEN, **field)))


@settings(derandomize=True, database=None, deadline=None)
@given(st.binary(max_size=200) | st.just(b"\x96" + b"\x91" * 5000))
def test_any_bytes_with_a_good_checksum_are_refused(body):
    with pytest.raises(UserError):
        parse("shoal1-" + base64.urlsafe_b64encode(body + binascii.crc32(body).to_bytes(4, "big")).decode())
