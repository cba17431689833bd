"""The trash: what is kept, for how long, and what coming back means."""

import errno
import stat

import pytest

from harness.in_process.mending import Desk
from harness.in_process.metadata import ROOT, Metadata
from shoalfs.base.errors import BadMessage, PosixError, UserError
from shoalfs.base.ids import ROOT_INODE
from shoalfs.base.limits import MIB
from shoalfs.base.removed_names import hidden_name
from shoalfs.base.versions import TRASH_PATHS
from shoalfs.cli.commands import trash as command
from shoalfs.cli.commands import trash_purge, trash_restore
from shoalfs.cli.commands.trash_choice import Asked
from shoalfs.cli.commands.trash_sources import OperatorsTrash
from shoalfs.mds import messages as m
from shoalfs.mds.model import store_format, usage
from shoalfs.mds.query import reads, scans, trash
from shoalfs.mds.store import keys

HOUR_MS = 3_600_000


@pytest.fixture
def md():
    md = Metadata()
    md.add_targets()
    md.do(m.Upkeep(trash_retention_ms=HOUR_MS), session=0)
    return md


def listed(md):
    return md.read(trash.list_trash, m.ListTrash()).items


async def restore(operator, path, to=None, takes_all=True, **query):
    source, asked = OperatorsTrash(operator), Asked(takes_all=takes_all)
    return await trash_restore.restore(source, path, to, m.ListTrash(**query), asked, lambda *_: None)


def counts(md):
    found = md.read(lambda txn, _: scans.counts(txn), None)
    return found.trashed, found.orphans, found.garbage_chunks


def names(md, ino=ROOT_INODE):
    return [keys.name_of(key) for key in md.store.rows if key[:1] == b"D" and keys.first_field(key) == ino]


def test_a_removed_file_keeps_everything_and_comes_back(md):
    ino = md.create(b"f", mode=0o640).ino
    md.do(m.SetXattr(ROOT, ino, b"user.a", b"v"))
    md.write(ino, 0, 100)
    before = md.read(reads.getattr_, m.GetAttr(ino)).inode
    md.do(m.Unlink(ROOT, ROOT_INODE, b"f"))
    assert counts(md) == (1, 0, 0)
    (item,) = listed(md)
    assert (item.inode.ino, item.path, item.deleted_ns) == (ino, b"/f", md.now_ns)
    assert md.read(reads.getattr_, m.GetAttr(ino)).inode.nlink == 0
    assert md.findings() == []
    back = md.do(m.RestoreTrash(ino), session=0).inode
    assert (back.nlink, back.mode, back.size_bytes, back.mtime_ns) == (1, before.mode, 100, before.mtime_ns)
    assert counts(md) == (0, 0, 0)
    assert names(md) == [b"f"]
    assert md.findings() == []


def test_only_the_last_name_keeps_a_file_and_a_replaced_one_is_kept(md):
    ino = md.create(b"f").ino
    md.do(m.Link(ROOT, ino, ROOT_INODE, b"g"))
    md.do(m.Unlink(ROOT, ROOT_INODE, b"f"))
    assert listed(md) == ()
    md.create(b"new")
    md.do(m.Rename(ROOT, ROOT_INODE, b"new", ROOT_INODE, b"g"))
    assert [(item.inode.ino, item.name) for item in listed(md)] == [(ino, b"g")]
    with pytest.raises(PosixError) as refused:
        md.do(m.RestoreTrash(ino), session=0)
    assert refused.value.errno == errno.EEXIST
    md.do(m.RestoreTrash(ino, ROOT_INODE, b"old g"), session=0)
    assert sorted(names(md)) == [b"g", b"old g"]
    assert md.findings() == []


def test_nothing_is_kept_without_a_retention(md):
    md.do(m.Upkeep(trash_retention_ms=0), session=0)
    md.create(b"f")
    md.do(m.Unlink(ROOT, ROOT_INODE, b"f"))
    assert counts(md)[:2] == (0, 1)
    with pytest.raises(BadMessage):
        md.do(m.Upkeep(trash_retention_ms=-1), session=0)


def test_what_is_purged_is_an_orphan_and_reaped(md):
    ino = md.create(b"f").ino
    md.write(ino, 0, 100)
    md.do(m.Unlink(ROOT, ROOT_INODE, b"f"))
    with pytest.raises(PosixError) as refused:
        md.do(m.Reap(ino), session=0)
    assert refused.value.errno == errno.EBUSY
    md.do(m.PurgeTrash((ino, ino, 999)), session=0)
    assert counts(md) == (0, 1, 0)
    assert md.findings() == []
    assert md.do(m.Reap(ino), session=0).done
    assert counts(md) == (0, 0, 1)
    assert md.findings() == []
    with pytest.raises(PosixError) as refused:
        md.do(m.RestoreTrash(ino), session=0)
    assert refused.value.errno == errno.ENOENT


def test_what_is_due_is_what_is_older_than_the_retention_of_now(md):
    first = md.create(b"a").ino
    second = md.create(b"b").ino
    md.do(m.Unlink(ROOT, ROOT_INODE, b"a"))
    since = md.now_ns
    md.do(m.Unlink(ROOT, ROOT_INODE, b"b"))

    def due(now_ns):
        return md.read(lambda txn, _: trash.due(txn, now_ns, 10), None)

    assert due(since) == ()
    assert due(since + HOUR_MS * 1_000_000 + 1) == (first,)
    md.do(m.Upkeep(trash_retention_ms=0), session=0)
    assert due(md.now_ns + 1) == (first, second)


async def test_a_removed_tree_is_given_back_from_the_top(md):
    top = md.mkdir(b"top").ino
    below = md.mkdir(b"below", parent=top).ino
    for name in (b"x", b"y"):
        md.write_inline(md.create(name, parent=below).ino, 0, b"data of " + name)
    for name in (b"x", b"y"):
        md.do(m.Unlink(ROOT, below, name))
    md.do(m.Rmdir(ROOT, top, b"below"))
    md.do(m.Rmdir(ROOT, ROOT_INODE, b"top"))
    assert {item.path for item in listed(md)} == {b"/top/below/x", b"/top/below/y", b"/top/below", b"/top"}
    operator = Desk(md).operator
    assert not (await restore(operator, b"/else")).has_found
    assert (await restore(operator, b"/top/below/x")).restored == [b"/top", b"/top/below", b"/top/below/x"]
    assert names(md, below) == [b"x"]
    assert (await restore(operator, b"/top")).restored == [b"/top/below/y"]
    assert sorted(names(md, below)) == [b"x", b"y"]
    assert counts(md)[0] == 0
    assert md.findings() == []


async def test_a_file_is_given_back_elsewhere_and_the_rest_is_purged(md):
    directory = md.mkdir(b"d").ino
    other = md.mkdir(b"other").ino
    for _ in range(2):
        md.create(b"f", parent=directory)
        md.do(m.Unlink(ROOT, directory, b"f"))
    md.do(m.Rmdir(ROOT, ROOT_INODE, b"d"))
    newest = listed(md)[1].inode.ino
    operator = Desk(md).operator
    assert (await restore(operator, b"/d/f", b"/other/again")).restored == [b"/other/again"]
    assert names(md, other) == [b"again"]
    found = md.read(reads.lookup, m.Lookup(ROOT, other, b"again")).inode
    assert (found.ino, stat.S_ISREG(found.mode)) == (newest, True)
    source = OperatorsTrash(operator)
    with pytest.raises(UserError, match="write shoal://other or shoal://d"):  # as with a mount at /d
        await command.plan_purge(source, top=b"/other", query=m.ListTrash(), typed="/d")
    await trash_purge.purge(
        source, plan := await command.plan_purge(source, top=b"/d", query=m.ListTrash(), typed="/d")
    )
    assert plan.count == 2
    assert listed(md) == ()
    assert md.findings() == []


async def test_what_cannot_be_given_back_says_where_and_what_to_do_and_stops_nothing_else(md):
    for name in (b"f", b"g"):
        md.create(name)
        md.do(m.Unlink(ROOT, ROOT_INODE, name))
    md.create(b"f")
    operator = Desk(md).operator
    with pytest.raises(UserError, match="this directory still exists"):
        await restore(operator, b"/", b"/else")
    report = await restore(operator, b"/")
    assert report.failed == [(b"/f", "File exists: restore it elsewhere with --to PATH")]
    assert report.restored == [b"/g"]
    assert (await restore(operator, b"/f", b"/no/f")).failed[0][1].startswith("/no: No such file or directory")
    assert counts(md)[0] == 1


def removed_tree(md, *files):
    top = md.mkdir(b"out").ino
    for name in files:
        md.create(name, parent=top)
        md.do(m.Unlink(ROOT, top, name))
    md.do(m.Rmdir(ROOT, ROOT_INODE, b"out"))
    return md.now_ns + 1


async def test_trees_of_one_path_are_not_mixed_and_a_time_chooses_among_them(md):
    between_ns = removed_tree(md, b"a", b"b")
    removed_tree(md, b"a", b"c")
    operator = Desk(md).operator
    assert (await restore(operator, b"/out")).restored == [b"/out", b"/out/a", b"/out/c"]
    md.do(m.Unlink(ROOT, md.read(reads.lookup, m.Lookup(ROOT, ROOT_INODE, b"out")).inode.ino, b"c"))
    report = await restore(operator, b"/out")
    assert (report.restored, [path for path, _ in report.failed], report.left) == ([b"/out/c"], [b"/out"], 3)
    assert (await restore(operator, b"/out", b"/old", until_ns=between_ns)).restored == [b"/old", b"/old/a", b"/old/b"]
    assert md.findings() == []


async def test_rows_without_their_process_come_back_only_by_choice(md):
    removed_tree(md, b"journal", b"a")
    operator = Desk(md).operator
    report = await restore(operator, b"/out", takes_all=False)
    assert (report.is_in_doubt, report.restored, [one.entries for one in report.candidates]) == (True, [], [2, 1])
    assert (await restore(operator, b"/out/a", takes_all=False)).restored == [b"/out", b"/out/a"]


@pytest.mark.parametrize("cause", [m.PurgeCause.FULL_POOL, m.PurgeCause.FULL_STORE])
async def test_restore_says_what_was_purged_early(md, cause):
    top, files = md.mkdir(b"out").ino, []
    removal = m.Removal(7, b"rm", True, at_ns=md.now_ns, listed_ns=md.now_ns)
    for name in (b"large", b"small"):
        files.append(md.create(name, parent=top).ino)
        md.do(m.Unlink(ROOT, top, name, removal=removal))
    md.do(m.Rmdir(ROOT, ROOT_INODE, b"out", removal))
    md.do(m.PurgeTrash((files[0],), (), cause), session=0)
    report = await restore(Desk(md).operator, b"/out", takes_all=False)
    assert report.restored == [b"/out", b"/out/small"]
    if cause is m.PurgeCause.FULL_POOL:
        assert [(path, "purged early" in why) for path, why in report.failed] == [(b"/out/large", True)]
    assert bool(report.dropped_ns) == (cause is m.PurgeCause.FULL_STORE)


@pytest.mark.parametrize("way", ["moved", "marked"])
async def test_file_keeps_its_path_if_its_directories_are_removed_from_scratch(md, way):
    top = md.mkdir(b"top").ino
    run = md.mkdir(b"run", parent=top if way == "marked" else ROOT_INODE).ino
    md.create(b"f", parent=(sub := md.mkdir(b"sub", parent=run).ino))
    md.mkdir(b"other", parent=run)
    md.do(m.Unlink(ROOT, sub, b"f"))
    md.do(m.SetScratch(top, True), session=0)
    if way == "moved":
        md.do(m.Rename(ROOT, ROOT_INODE, b"run", top, b"run"))
    for parent, name in ((run, b"sub"), (run, b"other"), (top, b"run")):
        md.do(m.Rmdir(ROOT, parent, name))
    operator = Desk(md).operator
    assert not (await restore(operator, b"/top/run/other")).has_found
    report = await restore(operator, b"/top/run")
    assert (report.restored, report.others) == ([b"/top/run", b"/top/run/sub", b"/top/run/sub/f"], 0)
    assert not md.read(reads.getattr_, m.GetAttr(sub)).inode.is_scratch
    assert md.findings() == []


def test_directory_of_scratch_loses_its_quota_at_once(md):
    md.do(m.SetScratch(top := md.mkdir(b"jobs").ino, True), session=0)
    job = md.mkdir(b"17", parent=top).ino
    md.do(m.SetQuota(m.Account(m.AccountKind.DIRECTORY, job), m.Limits(files=5)), session=0)
    md.create(b"open", parent=job)
    md.do(m.Unlink(ROOT, job, b"open", stays_open=True))
    md.do(m.Rmdir(ROOT, top, b"17"))
    assert (md.read(lambda txn, _: usage.has_quotas(txn), None), counts(md)[0], md.findings()) == (False, 1, [])


def test_directory_of_a_cache_skips_the_trash(md):
    md.do(m.SetScratch(cache := md.mkdir(b"cache").ino, True, MIB), session=0)
    md.mkdir(b"temporary", parent=cache)
    md.do(m.Rmdir(ROOT, cache, b"temporary"))
    assert counts(md)[:2] == (0, 1)


@pytest.mark.parametrize("name", [b"step-1", b"a-0123abcd", b"\n" * 229, b".", b".."])
def test_directory_that_was_hidden_for_its_removal_is_kept_under_its_name(md, name):
    md.mkdir(hidden := hidden_name(name, 7))
    md.do(m.Rmdir(ROOT, ROOT_INODE, hidden))
    assert [item.name for item in listed(md)] == [hidden if name in (b".", b"..") else name]


def test_version_before_keeps_hidden_names_and_no_directory_of_scratch(monkeypatch):
    monkeypatch.setattr(store_format, "NEWEST_VERSION", TRASH_PATHS.version - 1)
    md = Metadata()
    md.do(m.Upkeep(trash_retention_ms=HOUR_MS), session=0)
    md.do(m.SetScratch(top := md.mkdir(b"top").ino, True), session=0)
    for parent in (ROOT_INODE, top):
        md.mkdir(hidden := hidden_name(b"step-1", 7), parent=parent)
        md.do(m.Rmdir(ROOT, parent, hidden))
    assert [item.path for item in listed(md)] == [b"/" + hidden]


async def test_operator_restores_what_was_in_a_lost_directory(md):
    saved, lost = md.mkdir(b"saved").ino, []
    for name in (b"one", b"two"):
        lost.append(top := md.mkdir(name).ino)
        sub = md.mkdir(b"sub", parent=top).ino
        for parent in (top, sub):
            md.create(b"result", parent=parent)
            md.do(m.Unlink(ROOT, parent, b"result"))
        md.do(m.Rmdir(ROOT, top, b"sub"))
        md.do(m.Rmdir(ROOT, ROOT_INODE, name))
    md.do(m.PurgeTrash(tuple(lost)), session=0)
    operator, (one, two) = Desk(md).operator, (b"?/%d" % ino for ino in lost)
    assert {item.path for item in listed(md)} >= {one + b"/result", two + b"/sub/result"}
    for path, to in ((one, None), (b"?", b"/saved")):
        with pytest.raises(UserError, match="--to"):
            await restore(operator, path, to)
    assert (await restore(operator, one, b"/saved")).restored == [b"/saved/result", b"/saved/sub", b"/saved/sub/result"]
    assert (await restore(operator, two + b"/result", b"/saved/second")).restored == [b"/saved/second"]
    assert (await restore(operator, two + b"/sub", b"/sub")).restored == [b"/sub", b"/sub/result"]
    assert (listed(md), len(names(md, saved)), md.findings()) == ((), 3, [])
