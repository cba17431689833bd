"""What long work says of itself."""

import io
import os
import sys

from shoalfs.process import progress
from shoalfs.process.progress import BYTES, Meter, metered


class Clock:
    now_s = 0.0

    def __call__(self):
        return self.now_s


def work(meter, clock, seconds, each):
    for _ in range(seconds):
        clock.now_s += 1
        meter.advance(each)


def test_log_gets_a_line_every_ten_seconds_with_the_recent_rate(capsys):
    clock = Clock()
    with Meter("checking", "inodes", 10_000, clock) as meter:
        work(meter, clock, 9, 100)
        assert capsys.readouterr() == ("", "")
        work(meter, clock, 1, 100)
        assert capsys.readouterr() == ("", "checking: 1000 of 10000 inodes, 100/s, about 90 s left\n")
        work(meter, clock, 30, 10)
        assert capsys.readouterr().err.endswith("checking: 1300 of 10000 inodes, 10/s, about 14 min left\n")
        work(meter, clock, 30, 0)
        assert capsys.readouterr().err.endswith("checking: 1300 of 10000 inodes, 0/s\n")


def test_time_left_counts_files_that_have_few_bytes(capsys):
    clock = Clock()
    with Meter("copying", BYTES, None, clock) as meter:
        meter.expect(0, 10_000)
        for _ in range(10):
            meter.count_files(100)
            work(meter, clock, 1, 0)
    assert capsys.readouterr().err == "copying: 0 B of 0 B, 1000 of 10000 files, 0 B/s, about 90 s left\n"


def test_total_that_is_unknown_or_passed_promises_nothing_wrong(capsys):
    for total, line in ((None, "10.0 KiB, 1.0 KiB/s"), (5, "10.0 KiB of 10.0 KiB, 1.0 KiB/s, about 0 s left")):
        clock = Clock()
        with Meter("loading", BYTES, total, clock) as meter:
            work(meter, clock, 10, 1024)
        assert capsys.readouterr().err == f"loading: {line}\n"


def test_terminal_gets_a_bar_and_names_stay_text(monkeypatch):
    class Terminal(io.StringIO):
        def isatty(self):
            return True

    monkeypatch.setattr(sys, "stderr", Terminal())
    monkeypatch.setenv("TERM", "xterm")
    monkeypatch.setenv("COLUMNS", "200")
    clock = Clock()
    with Meter("reading [/x]\a", "files", 4, clock) as meter:
        work(meter, clock, 1, 1)
    assert "reading [/x]" in sys.stderr.getvalue()
    assert "1 of 4 files, 1/s, about 3 s left" in sys.stderr.getvalue()
    assert "\a" not in sys.stderr.getvalue()


def test_reading_a_file_counts_towards_its_size_and_a_pipe_towards_none(tmp_path, monkeypatch):
    meters = []
    monkeypatch.setattr(progress, "Meter", lambda *arguments: meters.append(Meter(*arguments)) or meters[-1])
    (tmp_path / "file").write_bytes(b"one\ntwo\n")
    reading, writing = os.pipe()
    os.write(writing, b"one\ntwo\n")
    os.close(writing)
    for source in (tmp_path / "file", reading):
        with open(source, "rb") as file, metered("loading", file) as counted:
            assert list(counted) == [b"one\n", b"two\n"]
    assert [(meter.done, meter.total) for meter in meters] == [(8, 8), (8, None)]
