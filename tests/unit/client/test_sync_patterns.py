"""Patterns of `shoal sync`, as people type them for rsync, rclone, aws and tar."""

import stat

import pytest

from harness.syncing import files, fill, run
from shoalfs.base.errors import UserError
from shoalfs.transfer.entries import Entry
from shoalfs.transfer.report import Report
from shoalfs.transfer.selection import Selection

PATHS = ("ckpt/a.pt", "run/ckpt/b.bin", "bin/ckpt", "x[1]", "{a,b}")
MATCHES = {
    ("ckpt", "**/ckpt"): [0, 1, 2],
    ("ckpt/", "ckpt/***", "**/ckpt/**", "*.{pt,bin}", "{a.pt,b.{bin,x}}"): [0, 1],
    ("./ckpt", "/ckpt", "ckpt/*", "ckpt/**", "**/*.pt", "ckpt/**/*.pt", "ckpt//./a.pt", "[^b].*"): [0],
    ("*/ckpt/*", "run/*.bin", "/run/**/b.bin"): [1],
    (r"x\[1\]", "x[[]1]"): [3],
    ("{a,b}",): [4],
    ("", "/", "."): [],
}


@pytest.mark.parametrize(("pattern", "expected"), [(one, found) for many, found in MATCHES.items() for one in many])
def test_pattern_matches_what_was_meant(pattern, expected):
    entries = [Entry(path.encode(), stat.S_IFREG) for path in PATHS]
    assert [at for at, entry in enumerate(entries) if Selection([pattern]).takes(entry)] == expected
    assert [at for at, entry in enumerate(entries) if not Selection((), [pattern]).takes(entry)] == expected


@pytest.mark.parametrize(
    ("include", "exclude"),
    [(["*.jpg"], ["*"]), (["*/", "*.jpg"], [])]
    + [([], [one]) for one in ("../a", "[[:digit:]]", "{{a.*}}", "{00..99}.tar", "{a,b}" * 20)],
)
def test_pattern_that_cannot_work_is_refused(include, exclude):
    with pytest.raises(UserError, match="clude '"):
        Selection(include, exclude)


@pytest.mark.parametrize(
    ("include", "exclude", "warning"),
    [
        ([], ["chkpt"], "matches nothing"),
        (["*.pt", "b.log", "gone"], ["*.log"], "'b.log' selects nothing"),
        ([], ["/*.log"], "also matches run/d/b.log"),
        ([], ["d/*"], "does not match run/d/b.log"),
    ],
)
async def test_doubtful_pattern_is_reported_before_deletion(tmp_path, include, exclude, warning):
    source, target, seen = fill(tmp_path / "source", "d/a.pt", "run/d/b.log"), fill(tmp_path / "target", "gone"), []
    report = Report(on_warning=lambda text: seen.append(warning in text and (target / "gone").exists()))
    await run(source, target, report=report, selection=Selection(include, exclude), deletes=True)
    assert (any(seen), (target / "gone").exists()) == (True, False)


@pytest.mark.parametrize("name", ["other", "run"])
@pytest.mark.parametrize("pattern", ["ckpt/*.pt", "/mnt/target/run/ckpt", "target/*.pt"])
async def test_delete_stops_at_what_was_to_be_protected(tmp_path, name, pattern):
    source, target = fill(tmp_path / "source", name), fill(tmp_path / "target", "run/ckpt/a.pt")
    try:
        report = await run(source, target, selection=Selection((), [pattern], ["target"]), deletes=True)
        [(_, problem)] = report.failures
    except OSError as error:
        problem = str(error)
    assert "does not protect run/ckpt/a.pt" in problem
    assert "run/ckpt/a.pt" in files(target)


async def test_delete_stops_if_nothing_is_selected(tmp_path):
    source, target = fill(tmp_path / "source", "a.JPG"), fill(tmp_path / "target", "a.jpg")
    with pytest.raises(OSError, match="leave nothing of the source"):
        await run(source, target, selection=Selection(["*.jpg"]), deletes=True)
    assert not (await run(source, target, selection=Selection((), ["*.jpg"]), deletes=True)).warnings
    assert files(target) == {"a.jpg", "a.JPG"}
