"""The change log in the state machine: what it records, who sees it, and when it drops it."""

import contextlib
import errno
import random
import re
import stat

import msgspec
import pytest

from harness.in_process.logged import ON, Logged
from harness.in_process.metadata import ALICE, BOB, ROOT, SECOND_NS, command, contents
from harness.workloads.replay import replay
from shoalfs.base.errors import BadMessage, PosixError
from shoalfs.base.ids import ROOT_INODE
from shoalfs.mds import messages as m
from shoalfs.mds.grants import commands, replies, requests
from shoalfs.mds.grants.reach import Reach, RestrictedClient
from shoalfs.mds.messages import change_log as c
from shoalfs.mds.messages.grants import Grant, Grants, IdRange, MarkRealm
from shoalfs.mds.ops.state_machine import Machine, OnDamage
from shoalfs.mds.query.change_log import read_page
from shoalfs.mds.store import keys


@pytest.fixture
def fs():
    return Logged().set()


def change_at_random(fs, chance):
    inodes = [(ROOT_INODE, stat.S_IFDIR, 0), *fs.tree().values()]
    directories = [ino for ino, mode, _ in inodes if stat.S_ISDIR(mode)][:4]
    old, new = ((chance.choice(directories), chance.choice([b"a", b"b", b"c"])) for _ in range(2))
    ino = chance.choice(inodes[1:] or [(99,)])[0]
    options = [
        m.Create(ROOT, *new, 0o644, False),
        m.PutFile(ROOT, *new, 0o600, False, 0, fs.do(m.ReserveInodes(1)).first_ino, b"whole"),
        *[m.Mkdir(ROOT, *new, 0o755)] * 2,
        m.Symlink(ROOT, *new, b"target"),
        m.Link(ROOT, ino, *new),
        *[m.Unlink(ROOT, *old)] * 2,
        m.Rmdir(ROOT, *old),
        *(m.Rename(ROOT, *old, *new, flags) for flags in (0, 0, 2, 4)),
        m.SetAttr(ROOT, ino, mode=chance.randrange(0o1000)),
        m.SetAttr(ROOT, ino, size_bytes=chance.randrange(50)),
        m.CommitInline(ino, (m.Patch(chance.randrange(50), b"x"),)),
    ]
    with contextlib.suppress(PosixError):
        fs.do(chance.choice(options))


@pytest.mark.parametrize("seed", range(4))
@pytest.mark.long
def test_replay_gives_the_tree_and_restarts_change_no_row(seed):
    stores = []
    for restarts in (False, True):
        fs, chance = Logged(), random.Random(seed)
        for number in range(300):
            if number == 40:
                tree = fs.set().tree()
            if restarts:
                fs.machine = Machine(fs.store, OnDamage.STOP)
            change_at_random(fs, chance)
        fs.finish(*(ino for ino, _, _ in fs.tree().values()))
        for one in fs.changes():
            paths = one.path.decode(), (one.new_path or b"").decode()
            replay(tree, one.kind.name.lower(), *paths, (one.ino, one.mode, one.size_bytes))
        assert tree == fs.tree()
        assert not fs.findings()
        stores.append(contents(fs.store))
        assert sum(key[:1] == b"p" for key in stores[-1]) == len(tree)
    assert stores[0] == stores[1]


def test_names_that_move_during_indexing_are_found():
    fs = Logged()
    for batch in range(6):
        fs.closed_files([b"%d-%d" % (batch, number) for number in range(100)])
    late = fs.mkdir(b"late")
    fs.do(ON, session=0)
    fs.do(c.TendChangeLog(), session=0)
    assert fs.page().phase is c.Phase.INDEXING
    fs.do(m.Rename(ROOT, ROOT_INODE, b"late", ROOT_INODE, b"0"))
    fs.tend()
    fs.mkdir(b"new", parent=late.ino)
    assert fs.lines() == [("create", b"0/new", None)]


def test_repeated_and_refused_commands_add_nothing(fs):
    once = command(m.Mkdir(ROOT, ROOT_INODE, b"d", 0o755), slot=1)
    fs.entry([(fs.session, once), (fs.session, once), (fs.session, msgspec.structs.replace(once, seq=2))])
    assert fs.lines() == [("create", b"d", None)]


def test_each_position_is_a_cursor(fs):
    for batch in range(2):
        fs.closed_files([b"%0250d" % (100 * batch + number) for number in range(100)])
    every = fs.changes()
    assert [one.kind for one in every] == [c.Kind.CREATE, c.Kind.WRITE] * 200
    for at in range(0, 400, 7):
        assert fs.changes(every[at].position) == every[at + 1 :]


def test_write_after_the_question_is_not_finished(fs):
    file, asked_ns = fs.create(b"f"), fs.now_ns
    fs.do(m.CommitInline(file.ino, (m.Patch(0, b"abc"),), writer=BOB.uid))
    fs.do(c.FinishWrites(fs.session, (file.ino,), asked_ns), session=0)
    assert len(fs.changes()) == 1
    fs.finish(file.ino, file.ino)
    assert [(one.uid, one.machine, one.size_bytes) for one in fs.changes()] == [(0, "tests", 0), (BOB.uid, "tests", 3)]


@pytest.mark.parametrize("mode", [0o700, 0o711, 0o744])
def test_user_sees_only_what_it_may_list(fs, mode):
    top = fs.mkdir(b"top", mode=0o777).ino
    private = fs.mkdir(b"private", parent=top, who=ALICE, mode=mode).ino
    inner = fs.mkdir(b"inner", parent=private).ino
    fs.create(b"secret", parent=inner)
    fs.do(m.Rename(ROOT, inner, b"secret", top, b"public"))
    seen = [("create", b"", None), ("create", b"private", None), ("rename", None, b"public")]
    assert fs.lines(ino=top, who=msgspec.structs.replace(BOB, is_checked=True)) == seen
    assert len(fs.lines(ino=top, who=ALICE)) == 5
    with pytest.raises(PosixError, check=lambda error: error.errno == errno.EACCES):
        fs.lines(ino=private, who=BOB)
    fs.do(m.SetAttr(ALICE, private, mode=0o755))
    opened = [*seen[:2], ("create", b"private/inner", None), seen[2], ("permissions", b"private", None)]
    assert fs.lines(ino=top, who=BOB) == opened


@pytest.mark.parametrize("way", ["chmod", "chmod above", "move out"])
def test_directory_that_is_opened_shows_no_name_that_was_gone_by_then(fs, way):
    home = fs.mkdir(b"home", mode=0o755 if way == "chmod" else 0o700).ino
    project = fs.mkdir(b"project", parent=home, mode=0o700 if way == "chmod" else 0o755).ino
    fs.create(b"offer", parent=project)
    fs.do(m.Unlink(ROOT, project, b"offer"))
    fs.create(b"stays", parent=project)
    fs.create(b"f", parent=fs.mkdir(b"for carol", parent=project).ino)
    fs.do(m.Rename(ROOT, project, b"for carol", project, b"misc"))
    if way == "move out":
        fs.do(m.Rename(ROOT, home, b"project", ROOT_INODE, b"project"))
    else:
        fs.do(m.SetAttr(ROOT, project if way == "chmod" else home, mode=0o755))
    fs.create(b"later", parent=project)
    fs.do(m.Unlink(ROOT, project, b"later"))
    assert {path for line in fs.lines(ino=project, who=BOB) for path in line[1:] if path} == {
        b"stays",
        b"misc",
        b"later",
    }
    assert not re.search("offer|carol", str(fs.lines(who=BOB)))


def test_directory_that_is_opened_in_a_private_place_shows_no_name(fs):
    drafts, home = fs.mkdir(b"drafts", mode=0o700).ino, fs.mkdir(b"home", mode=0o700).ino
    fs.create(b"secret", parent=drafts)
    fs.do(m.Rename(ROOT, ROOT_INODE, b"drafts", home, b"drafts"))
    fs.do(m.SetAttr(ROOT, drafts, mode=0o755))
    assert "secret" not in str(fs.lines(who=BOB))


def test_directory_in_the_place_of_a_private_one_shows_none_of_it(fs):
    private = fs.mkdir(b"d", mode=0o700).ino
    fs.create(b"secret", parent=private)
    fs.do(m.Unlink(ROOT, private, b"secret"))
    fs.do(m.Rmdir(ROOT, ROOT_INODE, b"d"))
    fs.do(m.Reap(private), session=0)
    again = fs.mkdir(b"d").ino
    assert {path for _, path, _ in fs.lines(ino=again, who=BOB)} == {b""}
    assert ("remove", b"secret", None) in fs.lines(ino=again)


def test_restricted_client_sees_its_grant_with_its_own_ids(fs):
    fs.create(b"of another team", parent=fs.mkdir(b"team").ino)
    fs.do(m.Rename(ROOT, ROOT_INODE, b"team", ROOT_INODE, b"former"))
    team = fs.mkdir(b"team", mode=0o777).ino
    fs.do(MarkRealm(team, is_last=True), session=0)
    file = fs.create(b"f", parent=team, who=ALICE)
    client = RestrictedClient("gpu", Grants((Grant(b"/team", team, serial=1, uids=(IdRange(5, 6, ALICE.uid),)),)))
    with fs.store.read() as txn:
        write = command(m.CommitInline(file.ino, (m.Patch(0, b"x"),), writer=6), slot=1)
        write = commands.admitted(Reach(txn, client), fs.session, write)
    fs.entry([(fs.session, write)])
    fs.finish(file.ino)
    assert fs.changes()[-1].uid == BOB.uid
    with fs.store.read() as txn:
        reach, rule = Reach(txn, client), requests.RULES[c.READ_CHANGE_LOG]
        request = rule(reach, c.ReadChangeLog(ROOT, team, c.OLDEST))
        page = replies.adjusted(reach, c.READ_CHANGE_LOG, request, read_page(txn, request))
        assert [(one.path, one.uid) for one in page.changes if one.path or one.new_path] == [(b"f", 5), (b"f", 6)]
        with pytest.raises(PosixError):
            rule(reach, c.ReadChangeLog(ROOT, ROOT_INODE, c.OLDEST))


@pytest.mark.parametrize("reason", ["age", "size", "full store", "off", "repair"])
def test_cursor_before_a_gap_is_refused(fs, reason):
    cursor = fs.page(c.NEWEST).reached
    fs.create(b"f")
    if reason == "age":
        fs.now_ns += ON.keep_s * SECOND_NS
    for batch in range(45 if reason == "size" else 0):
        fs.closed_files([b"%0250d" % (100 * batch + number) for number in range(100)])
    if reason == "off":
        assert not [key for key in contents(fs.set(c.SetChangeLog()).store) if key[:1] in b"cpw"]
        fs.set()
    if reason == "repair":
        key = keys.dentry(ROOT_INODE, b"f")
        fs.do(m.ApplyRepair(mended=0, seen=((key, contents(fs.store)[key]),), delete=(key,)), session=0)
    fs.tend(is_full=reason == "full store")
    assert fs.page(cursor).kept_after > cursor
    assert not fs.page(cursor).changes
    kept_bytes = sum(len(value) for key, value in contents(fs.store).items() if key[:1] == b"c")
    assert 0.9 * ON.keep_bytes < kept_bytes <= ON.keep_bytes if reason == "size" else not kept_bytes


def test_cursor_that_has_missed_nothing_never_expires(fs):
    fs.mkdir(b"old")
    cursor = fs.page().reached
    fs.now_ns += 2 * ON.keep_s * SECOND_NS
    fs.tend()
    fs.mkdir(b"new")
    assert fs.lines(cursor) == fs.lines() == [("create", b"new", None)]


def test_path_of_any_depth_fits(fs):
    inos = [ROOT_INODE]
    for _ in range(300):
        inos.append(fs.mkdir(b"n" * 255, parent=inos[-1]).ino)
    fs.do(m.Rename(ROOT, inos[-2], b"n" * 255, inos[-3], b"moved"))
    assert fs.changes()[-1].new_path.endswith(b"n/.../moved")


@pytest.mark.parametrize("retention", [(0, 1 << 30), (-1, 1 << 30), (60, 5)])
def test_bad_retention_is_refused(fs, retention):
    with pytest.raises(BadMessage):
        fs.set(c.SetChangeLog(*retention))
