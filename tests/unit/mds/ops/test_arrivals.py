"""Arrivals: a follower that copies each file that it is told of ends with all that it may read."""

import contextlib
import random
import stat

import pytest

from harness.in_process.logged import Logged
from harness.in_process.metadata import ALICE, BOB, ROOT
from shoalfs.base.errors import PosixError
from shoalfs.base.ids import ROOT_INODE
from shoalfs.mds import messages as m
from shoalfs.mds.grants import requests
from shoalfs.mds.grants.reach import Reach, RestrictedClient
from shoalfs.mds.messages import change_log as c
from shoalfs.mds.messages.grants import Grant, Grants, MarkRealm
from shoalfs.mds.query import arrivals


class Follower:
    def __init__(self, fs, top, who=BOB, after=c.OLDEST):
        self.fs, self.top, self.who, self.mark = fs, top, who, c.Mark(after)

    def page(self):
        page = self.fs.read(arrivals.read_arrivals, c.ReadArrivals(self.who, self.top, self.mark))
        self.mark = page.reached
        return page

    def rest(self):
        found = []
        for _ in range(10_000):
            found += (page := self.page()).files
            if page.eof:
                return found
        raise AssertionError("it does not end")

    def paths(self):
        return [one.path for one in self.rest()]


@pytest.fixture
def fs():
    return Logged().set()


def readable(fs, top):
    """By others than the owner and the group."""
    tree = fs.tree(top)
    closed = tuple(f"{path}/" for path, (_, mode, _) in tree.items() if mode & 0o5 != 0o5)
    return {
        path.encode(): (ino, size_bytes)
        for path, (ino, mode, size_bytes) in tree.items()
        if stat.S_ISREG(mode) and mode & 0o4 and not path.startswith(closed)
    }


def change_at_random(fs, chance, top, outside, written):
    inodes = [*fs.tree(top).values(), *fs.tree(outside).values()]
    directories = [top, outside, *sorted(ino for ino, mode, _ in inodes if stat.S_ISDIR(mode))[:6]]
    old, new = ((chance.choice(directories), bytes([chance.choice(b"abcde")])) for _ in range(2))
    ino = chance.choice(inodes or [(99,)])[0]
    options = [
        m.Create(ROOT, *new, 0o644, True),
        *[m.PutFile(ROOT, *new, 0o644, False, 0, fs.do(m.ReserveInodes(1)).first_ino, b"whole")] * 2,
        *(m.Mkdir(ROOT, *new, mode) for mode in (0o755, 0o700)),
        m.Link(ROOT, ino, *new),
        m.Unlink(ROOT, *old),
        m.Rmdir(ROOT, *old),
        *(m.Rename(ROOT, *old, *new, flags) for flags in (0, 0, 2)),
        *(m.SetAttr(ROOT, ino, mode=mode) for mode in (0o755, 0o775, 0o711)),
        m.CommitInline(ino, (m.Patch(chance.randrange(99), b"x"),)),
    ]
    with contextlib.suppress(PosixError):
        reply = fs.do(request := chance.choice(options))
        if type(request) in (m.Create, m.CommitInline):
            written.add(reply.inode.ino)


@pytest.mark.parametrize("seed", range(6))
@pytest.mark.long
def test_copy_equals_the_tree_whenever_the_follower_has_caught_up(fs, seed, monkeypatch):
    """The copy loses a file as soon as the tree does, so one that comes back must be listed again."""
    monkeypatch.setattr(arrivals, "NAMES_MAX", 2 + seed % 4)
    chance, copy, written = random.Random(seed), {}, set()
    top, outside = fs.mkdir(b"top").ino, fs.mkdir(b"outside").ino
    follower = Follower(fs, top)
    for number in range(1, 401):
        change_at_random(fs, chance, top, outside, written)
        tree, files = readable(fs, top), ()
        if number % 50 == 0:
            fs.finish(*written)
            written.clear()
            files = follower.rest()
        elif number > 40 and chance.random() < 0.4 and (files := follower.page().files) and chance.random() < 0.5:
            files, follower.mark = files[:1], files[0].mark  # it is restarted with the cursor that it has saved
        assert all(tree[one.path] == (one.ino, one.size_bytes) and one.ino not in written for one in files)
        copy = dict(copy.items() & tree.items()) | {one.path: tree[one.path] for one in files}
        assert number % 50 or copy == tree


@pytest.mark.parametrize("who", [BOB, ROOT])
def test_tree_that_is_opened_when_it_is_full_is_listed_once(fs, who):
    follower = Follower(fs, ROOT_INODE, who)
    assert not follower.paths()
    outer = fs.mkdir(b"outer", mode=0o700).ino
    inner = fs.mkdir(b"inner", parent=outer, mode=0o700).ino
    names = [b"%0200d" % number for number in range(400)]
    for at in range(0, 400, 100):
        fs.closed_files(names[at : at + 100], inner)
    for ino in (inner, outer):
        fs.do(m.SetAttr(ROOT, ino, mode=0o755))
    assert follower.paths() == [b"outer/inner/" + name for name in names]
    fs.do(m.SetAttr(ROOT, outer, mode=0o775, uid=ALICE.uid))
    assert not follower.paths()
    assert fs.lines()[-1] == ("permissions", b"outer", None)


def test_walk_misses_nothing_when_its_directory_moves_ahead(fs):
    fs.closed_files([b"first"], fs.mkdir(b"a").ino)
    fs.closed_files([b"between"])
    follower = Follower(fs, ROOT_INODE)
    follower.mark = follower.page().files[0].mark
    fs.do(m.Rename(ROOT, ROOT_INODE, b"a", ROOT_INODE, b"z"))
    assert set(follower.paths()) == {b"between", b"z/first"}


def test_many_open_files_wait_for_their_close(fs):
    inos = [fs.create(b"%d" % number).ino for number in range(40)]
    follower = Follower(fs, ROOT_INODE)
    assert not follower.paths()
    fs.finish(*inos)
    assert [one.ino for one in follower.rest()] == inos


def test_renamed_parent_hides_nothing_and_repeats_nothing(fs):
    top = fs.mkdir(b"in", parent=fs.mkdir(b"teams").ino).ino
    fs.closed_files([b"old"], top)
    follower = Follower(fs, top, after=fs.page(c.NEWEST).reached)
    fs.closed_files([b"new"], top)
    before = fs.lines(ino=top)
    fs.do(m.Rename(ROOT, ROOT_INODE, b"teams", fs.mkdir(b"deeper").ino, b"groups"))
    assert follower.paths() == [b"new"]
    assert fs.lines(ino=top) == [*before, ("rename", None, b"")]


def test_other_directory_at_the_path_is_listed_whole(fs):
    fs.closed_files([b"f"], other := fs.mkdir(b"other").ino)
    follower = Follower(fs, fs.mkdir(b"top").ino)
    assert not follower.paths()
    follower.top = other
    assert follower.paths() == [b"f"]


def test_made_up_mark_shows_nothing_hidden(fs):
    top = fs.mkdir(b"top").ino
    hidden = fs.mkdir(b"elsewhere").ino, fs.mkdir(b"private", parent=top, mode=0o700).ino
    for ino in hidden:
        fs.closed_files([b"secret"], ino)
    (seen,) = Follower(fs, top, ROOT).rest()
    for ino in (*hidden, seen.ino, c.POSITION_MAX):
        follower = Follower(fs, top)
        follower.mark = c.Mark(seen.mark.after, top, c.Part.WHOLE_TREE, ino, 0, seen.mark.check)
        assert not follower.paths()


def test_restricted_client_names_only_its_grant(fs):
    fs.do(MarkRealm(team := fs.mkdir(b"team").ino, is_last=True), session=0)
    with fs.store.read() as txn:
        reach = Reach(txn, RestrictedClient("gpu", Grants((Grant(b"/team", team, serial=1),))))
        assert requests.RULES[c.READ_ARRIVALS](reach, c.ReadArrivals(ROOT, team, c.Mark(0))).ino == team
        with pytest.raises(PosixError):
            requests.RULES[c.READ_ARRIVALS](reach, c.ReadArrivals(ROOT, ROOT_INODE, c.Mark(0)))
