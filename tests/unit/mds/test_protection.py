"""What operators learn of a mirror's lag, and users of what protects a directory."""

import os

import msgspec
import pytest
from msgspec.structs import replace

from harness.in_process.metadata import Metadata
from shoalfs.base.ids import ROOT_INODE
from shoalfs.base.limits import MIB
from shoalfs.cli.reports import mirrors, protection
from shoalfs.mds import messages as m
from shoalfs.mds.messages.mirrors import Mirror, Role, SetMirror
from shoalfs.mds.metrics import _of_mirrors
from shoalfs.mds.model.history.coverage import NO_HISTORY
from shoalfs.mds.query.protection import of_directory, of_mirrors

HOUR_NS = 3_600 * 10**9
ADVICE = "  no snapshot has it: its owner can take one with `shoal snapshot create`"


class Site(Metadata):
    """/secret has a plain directory, a scratch directory and a cache."""

    def __init__(self):
        super().__init__()
        self.top = self.mkdir(b"secret").ino
        self.plain, self.scratch, cache = (self.mkdir(name, parent=self.top).ino for name in (b"a", b"b", b"c"))
        self.do(m.SetScratch(self.scratch, True), session=0)
        self.do(m.SetScratch(cache, True, MIB), session=0)
        self.cache = (made := self.mkdir(b"inner", parent=cache)).ino
        self.began_ns = made.btime_ns
        self.record = Mirror("id", Role.SOURCE, self.top, b"/secret", "west", b"/secret", 60)

    def change(self, **fields):
        self.record = self.do(SetMirror(replace(self.record, epoch=self.record.epoch + 1, **fields)), session=0)

    def protect(self):
        self.do(m.Upkeep(trash_retention_ms=86_400_000), session=0)
        self.do(m.OffSiteBackup(b"/secret", self.began_ns, 7_200), session=0)
        self.change(moment_ns=self.began_ns, left_out=(b"secret",), left_out_count=3, failure="secret: unreadable")

    def found(self, ino, hours=0):
        with self.store.read() as txn:
            return of_directory(txn, NO_HISTORY, ino, self.began_ns + hours * HOUR_NS)

    def told(self, ino, hours=0):
        row = protection.as_json("D", self.found(ino, hours))
        return row["by"], "\n".join(protection.lines(row))

    def status(self, hours):
        with self.store.read() as txn:
            return of_mirrors(txn, self.began_ns + hours * HOUR_NS)


@pytest.fixture
def site():
    return Site()


def test_scratch_has_only_a_mirror_and_a_cache_has_nothing(site):
    assert site.told(site.plain) == ([], f"D is protected by nothing\n{ADVICE}")
    site.protect()
    found = [site.told(ino)[0] for ino in (site.plain, site.scratch, site.cache, ROOT_INODE)]
    assert found == [["trash", "backup", "mirror"], ["mirror"], [], ["trash"]]
    assert "this is a cache" in site.told(site.cache)[1]
    assert b"secret" not in msgspec.msgpack.encode(site.found(site.plain))


def test_late_mirror_and_overdue_backup_are_named_and_do_not_count(site):
    site.protect()
    assert site.told(site.plain, hours=1)[0] == ["trash", "backup"]
    assert site.told(site.plain, hours=3)[1].splitlines() == [
        "D is protected by the trash",
        "  trash: keeps removed files for 1 day",
        "  backup: overdue, 3 h old",
        "  second site: copied to west, late, 3 h behind",
        ADVICE,
    ]


def test_directory_is_not_protected_by_what_is_older_or_has_not_arrived(site):
    site.change()
    assert site.told(site.plain)[0] == []
    site.protect()
    by, text = site.told(site.mkdir(b"new", parent=site.top).ino)
    assert (by, text.count("this directory is newer")) == (["trash"], 2)


def test_backup_of_a_path_that_is_gone_protects_nothing(site):
    for path in (b"/gone", b"...cut/secret", b"/" + b"x" * 254):
        site.do(m.OffSiteBackup(path, site.began_ns), session=0)
    assert site.told(site.plain)[0] == []


def test_copy_has_no_trash_and_after_a_takeover_no_second_site(site):
    site.protect()
    site.change(
        role=Role.COPY, term=1, writer=site.do(m.OpenSession(os.urandom(16), "c", is_copier=True), session=0).session
    )
    assert site.told(site.plain)[0] == ["backup", "mirror"]
    site.change(role=Role.TAKING_OVER)
    assert "takeover of /secret is unfinished" in mirrors.problems(site.status(0))[0]
    site.change(role=Role.TAKEN_OVER)
    assert site.told(site.plain)[0] == ["trash", "backup"]
    assert not mirrors.problems(site.status(99))
    assert [family.values for family in _of_mirrors(site.status(99))] == [{}, {}]


def test_snapshots_of_a_schedule_that_has_stopped_do_not_count(site):
    found = replace(site.found(site.plain, hours=3), snapshots=m.SnapshotProtection(2, site.began_ns, 7_200, 5))
    assert protection.as_json("D", found)["by"] == ["snapshots"]
    row = protection.as_json("D", replace(found, now_ns=found.now_ns + 2 * HOUR_NS))
    assert (row["by"], row["details"][0].startswith("snapshots: late")) == ([], True)


def test_lag_grows_without_a_copier_and_shows_caches_and_the_failure(site):
    site.protect()
    assert not mirrors.problems(site.status(0))
    (late,) = site.status(3)
    assert mirrors.line(late) == (
        "/secret to west:/secret: late, 3 h behind; without the caches secret and 2 more; "
        "the last pass failed: secret: unreadable"
    )
    assert "is late, 3 h behind: secret: unreadable" in mirrors.problems([late])[0]
    key = ("id", "source", "west")
    assert [family.values for family in _of_mirrors((late,))] == [{key: 3 * 3_600}, {key: True}]


def test_source_whose_clock_is_ahead_hides_no_lag(site):
    site.change(moment_ns=site.began_ns + 100 * HOUR_NS)
    assert site.status(3)[0].is_late
