"""NOTE_READS: access times, where nobody has set them since; nothing else moves."""

import msgspec
import pytest

from harness.in_process.metadata import ROOT, SECOND_NS, Metadata, command
from shoalfs.base.errors import BadMessage
from shoalfs.base.limits import READS_NOTED_MAX
from shoalfs.mds import messages as m
from shoalfs.mds.ops.log_entry import encode_entry
from shoalfs.mds.query.reads import getattr_


@pytest.fixture
def md():
    return Metadata()


def found(md, ino):
    return md.read(getattr_, m.GetAttr(ino)).inode


def note(md, *reads):
    md.do(m.NoteReads(md.session, tuple(m.ReadFile(*read) for read in reads)), session=0)


def test_the_access_time_moves_and_nothing_else(md):
    one, two = md.create(b"one"), md.create(b"two")
    at_ns = one.atime_ns + SECOND_NS
    note(md, (one.ino, one.atime_ns, at_ns))
    assert found(md, one.ino) == msgspec.structs.replace(one, atime_ns=at_ns)
    assert found(md, two.ino) == two


def test_a_time_that_was_set_since_stays(md):
    made = md.create(b"f")
    set_ns = made.atime_ns - 100 * SECOND_NS
    md.do(m.SetAttr(ROOT, made.ino, atime_ns=set_ns))
    note(md, (made.ino, made.atime_ns, made.atime_ns + SECOND_NS))
    assert found(md, made.ino).atime_ns == set_ns


def test_reader_with_a_fast_clock_leaves_no_future_access_time(md):
    made = md.create(b"f")
    note(md, (made.ino, made.atime_ns, md.now_ns + 10_000 * SECOND_NS))
    assert found(md, made.ino).atime_ns == md.now_ns


def test_missing_files_and_invalid_times_are_left_out(md):
    made, gone = md.create(b"f"), md.create(b"gone")
    md.do(m.Unlink(ROOT, 1, b"gone"))
    wrong = [(gone.ino, gone.atime_ns, gone.atime_ns + 1), (0, 0, 1), (-1, 0, 1), (1 << 70, 0, 1)]
    wrong += [(made.ino, made.atime_ns, at_ns) for at_ns in (made.atime_ns, 0, 1 << 80)]
    note(md, *(read for read in wrong if -(1 << 63) <= read[0] < 1 << 64 and read[2] < 1 << 64))
    assert found(md, made.ino) == made


def test_one_command_is_bounded(md):
    with pytest.raises(BadMessage):
        note(md, *[(1, 0, 1)] * (READS_NOTED_MAX + 1))


def test_a_program_that_does_not_know_it_refuses_the_entry(md):
    entry = encode_entry(md.now_ns, [(0, command(m.NoteReads(0, ())))])
    assert entry[0] >= 6
