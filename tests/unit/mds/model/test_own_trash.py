"""What a user sees of the trash, and may restore: by the rules of the leader, also under grants."""

import errno
from itertools import permutations

import msgspec
import pytest
from msgspec.structs import replace

from harness.in_process.mending import Desk
from harness.in_process.metadata import ALICE, BOB, ROOT, Metadata, command
from shoalfs.base.errors import NotAllowed, PosixError
from shoalfs.base.ids import ROOT_INODE
from shoalfs.mds import messages as m
from shoalfs.mds.grants import commands, replies, requests
from shoalfs.mds.grants.reach import Reach, RestrictedClient
from shoalfs.mds.messages import acl
from shoalfs.mds.messages.grants import Grant, Grants, IdRange, MarkRealm
from shoalfs.mds.model import inode as inodes
from shoalfs.mds.ops.state_machine import Machine, OnDamage
from shoalfs.mds.query import trash
from shoalfs.mds.query.directory_names import DirectoryNames
from shoalfs.mds.query.trash import Searches
from shoalfs.mds.store import keys, records

TEAM = 2000
CAROL = m.Credentials(1002, 1002)  # not in the team


@pytest.fixture
def md():
    md = Metadata()
    md.do(m.Upkeep(trash_retention_ms=3_600_000), session=0)
    md.team = directory(md, b"team", 0o2775)
    return md


def directory(md, name, mode, parent=ROOT_INODE, uid=0):
    ino = md.mkdir(name, parent=parent).ino
    md.do(m.SetAttr(ROOT, ino, mode=mode, uid=uid, gid=TEAM))
    return ino


def removed(md, parent, name, owner=ALICE, by=ALICE, mode=0o664):
    ino = md.create(name, parent=parent).ino
    md.do(m.SetAttr(ROOT, ino, mode=mode, uid=owner.uid, gid=TEAM))
    md.do(m.Unlink(by, parent, name))
    return ino


def page(md, who, top=ROOT_INODE, names=None, **query):
    request = m.ListOwnTrash(replace(who, is_checked=True), top, m.ListTrash(**query))  # as a mount sends it
    return md.read(lambda txn, _: trash.list_own_trash(txn, request, names or DirectoryNames(), Searches()), None)


def seen(md, who, top=ROOT_INODE, **query):
    return [item.path for item in page(md, who, top, **query).items]


def restore(md, who, ino, origin, name, parent=None):
    """The errno, or 0."""
    try:
        md.do(m.RestoreOwn(replace(who, is_checked=True), ino, origin, parent or origin, name), session=0)
    except PosixError as error:
        return error.errno
    assert md.findings() == []
    return 0


def test_owner_and_remover_get_a_file_back_as_it_was(md):
    for name, who in ((b"a", ALICE), (b"b", BOB)):
        ino = removed(md, md.team, name, by=BOB, mode=0o640)
        assert seen(md, ALICE) == seen(md, BOB) == seen(md, ROOT) == [b"/team/" + name]
        assert restore(md, who, ino, md.team, name) == restore(md, who, ino, md.team, name) == 0, "a retry succeeds"
        inode = md.read(lambda txn, key: records.INODE.load(txn, key), keys.inode(ino))
        assert (inode.uid, inode.gid, inode.mode & 0o7777, inode.nlink) == (ALICE.uid, TEAM, 0o640, 1)


def test_opening_a_directory_does_not_give_away_what_was_removed_before(md):
    home = directory(md, b"home", 0o700, uid=ALICE.uid)
    ino = removed(md, home, b"secret", mode=0o666)
    md.do(m.SetAttr(ALICE, home, mode=0o777))
    assert (page(md, BOB), seen(md, ALICE)) == (m.TrashListing((), True, (0, 0)), [b"/home/secret"])
    assert restore(md, BOB, ino, home, b"secret") == restore(md, BOB, ino + 99, home, b"secret") == errno.ENOENT


def test_remover_who_may_not_read_a_file_only_learns_that_it_stays(md):
    ino = removed(md, md.team, b"f", by=BOB, mode=0o600)
    assert (seen(md, BOB), page(md, BOB).withheld, page(md, CAROL).withheld) == ([], 1, 0)
    assert restore(md, BOB, ino, md.team, b"f") == errno.ENOENT


def test_old_directory_must_be_writable_by_group_or_list(md):
    ino = removed(md, md.team, b"f")
    left_team = replace(ALICE, groups=())
    assert (seen(md, left_team), restore(md, left_team, ino, md.team, b"f")) == ([], errno.ENOENT)
    tag = acl.Tag
    rights = (
        (tag.USER_OBJ, 7, 0),
        (tag.USER, 7, ALICE.uid),
        (tag.GROUP_OBJ, 7, 0),
        (tag.MASK, 7, 0),
        (tag.OTHER, 5, 0),
    )
    md.do(m.SetXattr(ROOT, md.team, m.ACL_ACCESS, acl.encode(tuple(acl.AclEntry(*one) for one in rights))))
    assert (seen(md, left_team), restore(md, left_team, ino, md.team, b"f")) == ([b"/team/f"], 0)


def test_sticky_directory_protects_a_file_from_its_remover(md):
    ino = removed(md, md.team, b"f", by=BOB)
    md.do(m.SetAttr(ROOT, md.team, mode=0o1777))
    assert (seen(md, BOB), restore(md, BOB, ino, md.team, b"f")) == ([], errno.ENOENT)
    assert restore(md, ALICE, ino, md.team, b"f") == 0


@pytest.mark.parametrize(
    ("mode", "is_seen", "code"), [(0o700, False, errno.ENOENT), (0o711, False, 0), (0o755, True, 0)]
)
def test_removed_directories_keep_guarding_what_was_below_them(md, mode, is_seen, code):
    outer = directory(md, b"outer", mode, md.team)
    inner = directory(md, b"inner", 0o777, outer)
    ino = removed(md, inner, b"f", by=ROOT)
    md.do(m.Rmdir(ROOT, outer, b"inner"))
    md.do(m.Rmdir(ROOT, md.team, b"outer"))
    assert seen(md, ALICE) == [b"/team/outer/inner/f"] * is_seen
    assert restore(md, ALICE, ino, md.team, b"saved") == code


def test_own_directory_is_found_below_one_that_cannot_be_listed(md):
    home = directory(md, b"alice", 0o700, directory(md, b"home", 0o711), ALICE.uid)
    removed(md, home, b"f")
    assert seen(md, ALICE) == [b"/home/alice/f"]
    with pytest.raises(PosixError, match="Permission denied"):
        seen(md, BOB, home)


def test_shared_directory_of_another_user_comes_back_only_where_it_was(md):
    shared, closed = (directory(md, name, mode, md.team, BOB.uid) for name, mode in ((b"s", 0o775), (b"c", 0o755)))
    ino = removed(md, shared, b"f", by=BOB)
    for name in (b"s", b"c"):
        md.do(m.Rmdir(BOB, md.team, name))
    assert [(item.path, item.removed_above) for item in page(md, ALICE).items] == [(b"/team/s/f", (shared,))]
    assert restore(md, ALICE, shared, md.team, b"mine") == restore(md, ALICE, closed, md.team, b"c") == errno.ENOENT
    assert restore(md, ALICE, shared, md.team, b"s") == restore(md, ALICE, ino, shared, b"f") == 0


def test_nothing_outside_of_the_directory_that_was_reached_is_seen_or_taken(md):
    volume = directory(md, b"volume", 0o777)
    ino = removed(md, md.team, b"f")
    for who in (ALICE, ROOT):
        assert seen(md, who, volume) == []
        assert restore(md, who, ino, volume, b"f") == restore(md, who, ino, ROOT_INODE, b"f", volume) == errno.ENOENT


def test_new_place_is_checked_as_for_a_rename(md):
    granted, ino = directory(md, b"granted", 0o777), removed(md, md.team, b"f")
    md.do(MarkRealm(granted, is_last=True), session=0)
    md.create(b"f", parent=md.team)
    assert restore(md, ALICE, ino, md.team, b"f") == errno.EEXIST
    assert restore(md, ALICE, ino, md.team, b"f", ROOT_INODE) == errno.EACCES
    assert restore(md, ALICE, ino, md.team, b"f", granted) == errno.EXDEV
    foreign = directory(md, b"d", 0o755, md.team, BOB.uid)
    md.do(m.Rmdir(ALICE, md.team, b"d"))
    assert restore(md, ALICE, foreign, md.team, b"d", directory(md, b"open", 0o777)) == errno.EACCES
    assert restore(md, ALICE, foreign, md.team, b"d") == 0


def entries(md, who=ROOT):
    return {item.name: item for item in page(md, who, has_kinds=True).items}


def restore_entry(md, who, item, origin=None):
    """The errno, or 0."""
    try:
        md.do(
            m.RestoreOwn(who, item.inode.ino, origin or item.parent, item.parent, item.name, True, item.deleted_ns),
            session=0,
        )
    except PosixError as error:
        return error.errno
    assert md.findings() == []
    return 0


def linked(md, *names, owner=ALICE, mode=0o664, first=None):
    """A file whose first name is in ``first``, with these further names in the team's directory."""
    ino = md.create(b"first", parent=first or md.team).ino
    md.do(m.SetAttr(ROOT, ino, mode=mode, uid=owner.uid, gid=TEAM))
    for name in names:
        md.do(m.Link(ROOT, ino, md.team, name))
    return ino


@pytest.mark.parametrize("order", list(permutations([b"first", b"a", b"b"])))
def test_every_name_of_a_hard_link_comes_back_in_any_order(md, order):
    ino = linked(md, b"a", b"b")
    md.entry(
        [(md.session, command(m.Unlink(ALICE, md.team, name), seq=next(md.seq))) for name in (b"first", b"a", b"b")]
    )
    found = entries(md, ALICE)
    assert [one.kind for one in found.values()] == [m.TrashKind.LINK, m.TrashKind.LINK, m.TrashKind.INODE]
    assert len({one.deleted_ns // 1_000 for one in found.values()}) == 3, "a time names one entry"
    assert (seen(md, ALICE), page(md, ALICE).withheld) == ([b"/team/b"], 2), "an older program learns of the others"
    assert [restore_entry(md, ALICE, found[name]) for name in order] == [0, 0, 0]
    assert (md.read(inodes.load, ino).nlink, entries(md)) == (3, {})


def test_owner_does_not_learn_the_name_of_a_link_in_a_private_directory(md):
    home = directory(md, b"bob", 0o700, uid=BOB.uid)
    md.do(m.Link(BOB, linked(md), home, b"private name"))
    md.do(m.Unlink(BOB, home, b"private name"))
    assert (list(entries(md, ALICE)), list(entries(md, BOB))) == ([], [b"private name"])
    assert restore_entry(md, BOB, entries(md, BOB)[b"private name"]) == 0


@pytest.mark.parametrize(
    ("file_mode", "directory_mode", "code"),
    [(0o664, 0o755, 0), (0o644, 0o755, errno.EPERM), (0o4666, 0o755, errno.EPERM), (0o666, 0o700, errno.EPERM)],
)
def test_link_to_the_file_of_another_user_needs_the_rights_of_today(md, file_mode, directory_mode, code):
    home = directory(md, b"alice", 0o755, uid=ALICE.uid)
    ino = linked(md, b"shared", first=directory(md, b"inner", 0o755, home))
    md.do(m.Unlink(BOB, md.team, b"shared"))
    md.do(m.SetAttr(ALICE, home, mode=directory_mode))
    md.do(m.SetAttr(ALICE, ino, mode=file_mode, size_bytes=77))
    item = entries(md, BOB)[b"shared"]
    assert item.inode.size_bytes == 0, "it shows nothing of the file as it is now"
    assert restore_entry(md, BOB, item) == code
    assert restore_entry(md, ALICE, item) == 0


def test_link_whose_file_is_gone_is_shown_as_purged_and_expires(md):
    ino = linked(md, b"link")
    for name in (b"link", b"first"):
        md.do(m.Unlink(ALICE, md.team, name))
    md.do(m.PurgeTrash((ino,)), session=0)
    for _ in ("an orphan", "reaped"):
        (item,) = entries(md, ALICE).values()
        assert (item.kind, restore_entry(md, ALICE, item)) == (m.TrashKind.PURGED, errno.ENOENT)
        md.do(m.Reap(ino), session=0)
    due = md.read(lambda txn, _: trash.due_entries(txn, md.now_ns + 3_600 * 10**9, 10), None)
    md.do(m.PurgeTrash((), due), session=0)
    assert (entries(md), md.findings()) == ({}, [])


async def test_check_finds_and_repair_drops_an_entry_that_would_never_expire(md):
    ino = linked(md, b"link")
    md.do(m.Unlink(ALICE, md.team, b"link"))
    with md.store.write() as txn:
        txn.put(keys.trash_entry(5, ino), txn.get(keys.trash_entry(md.now_ns, ino)))
    assert [one.kind for one in md.findings()] == ["wrong-trash"]
    await Desk(md).repair(apply=True)
    assert (md.findings(), list(entries(md))) == ([], [b"link"])


def purge(md, who, item, origin):
    """The errno, or 0."""
    try:
        md.do(m.PurgeOwn(replace(who, is_checked=True), item.inode.ino, item.deleted_ns, origin), session=0)
    except PosixError as error:
        return error.errno
    return 0


def test_only_the_owner_purges_and_only_where_the_mount_reaches(md):
    volume = directory(md, b"volume", 0o777)
    removed(md, md.team, b"f", by=BOB)
    item = entries(md)[b"f"]
    assert [purge(md, who, item, md.team) for who in (BOB, ROOT, CAROL)] == [errno.EPERM, errno.EPERM, 0]
    assert purge(md, ALICE, item, volume) == errno.EACCES
    assert list(entries(md)) == [b"f"]
    assert purge(md, ALICE, item, md.team) == purge(md, ALICE, item, md.team) == 0, "a retry succeeds"
    assert (entries(md), md.findings()) == ({}, [])


def test_quota_of_the_owner_holds_whoever_restores(md):
    ino = removed(md, md.team, b"f", by=BOB)
    md.create(b"other", parent=md.team, who=ALICE)
    md.do(m.SetQuota(m.Account(m.AccountKind.USER, ALICE.uid), m.Limits(files=1)), session=0)
    assert restore(md, ALICE, ino, md.team, b"f") == restore(md, BOB, ino, md.team, b"f") == errno.EDQUOT


def test_entries_of_version_14_store_no_remover(md):
    with md.store.write() as txn:
        made = records.FORMAT.require(txn, keys.FORMAT)
        records.FORMAT.store(txn, keys.FORMAT, replace(made, cluster_version=14))
    md.machine = Machine(md.store, OnDamage.REFUSE)
    ino = removed(md, md.team, b"f", by=BOB)
    stored = md.read(lambda txn, key: txn.get(key), keys.trash(ino))
    assert msgspec.msgpack.decode(stored) == [md.now_ns, md.team, b"f"]
    assert (seen(md, ALICE), seen(md, BOB)) == ([b"/team/f"], [])
    with pytest.raises(NotAllowed):
        restore(md, ALICE, ino, md.team, b"f")


def test_cluster_of_version_15_stores_no_links_and_notes_no_purges(md):
    with md.store.write() as txn:
        made = records.FORMAT.require(txn, keys.FORMAT)
        records.FORMAT.store(txn, keys.FORMAT, replace(made, cluster_version=15))
    md.machine = Machine(md.store, OnDamage.REFUSE)
    ino = linked(md, b"link")
    for name in (b"link", b"first"):
        md.do(m.Unlink(ALICE, md.team, name))
    stored = md.read(lambda txn, key: txn.get(key), keys.trash(ino))
    assert msgspec.msgpack.decode(stored) == [md.now_ns, md.team, b"first", ALICE.uid]
    with pytest.raises(NotAllowed):
        purge(md, ALICE, entries(md)[b"first"], md.team)
    md.do(m.PurgeTrash((ino,), (), m.PurgeCause.FULL_POOL), session=0)
    assert not [key for key in md.store.rows if key[:1] in b"Qqu" or key == keys.TRASH_TIMES]


def test_filters_choose_by_path_time_and_owner(md):
    removed(md, md.team, b"a")
    between_ns = md.now_ns + 1
    removed(md, md.team, b"ab", BOB)
    assert seen(md, ROOT, below=b"/team/a") == seen(md, ROOT, until_ns=between_ns) == [b"/team/a"]
    assert seen(md, ROOT, uid=BOB.uid) == seen(md, ROOT, after_ns=between_ns) == [b"/team/ab"]


class Counting:
    """A transaction that counts the rows that are read."""

    decoded = None

    def __init__(self, txn):
        self._txn, self.rows = txn, 0

    def get(self, key):
        self.rows += 1
        return self._txn.get(key)

    def range(self, first, end):
        for row in self._txn.range(first, end):
            self.rows += 1
            yield row


def test_page_reads_few_rows_in_a_large_trash_and_below_a_large_directory(md, monkeypatch):
    monkeypatch.setattr(trash, "PAGE_ROWS", 30)
    for number in range(150):
        md.create(b"%d" % number, parent=md.team)
        removed(md, md.team, b"of bob", BOB, BOB)
    inner = [directory(md, b"d%d" % number, 0o777, md.team) for number in range(3)]
    for ino in reversed(inner):
        removed(md, ino, b"f")
    searches = Searches()
    for listing in (
        lambda txn, query, names: trash.list_own_trash(txn, m.ListOwnTrash(ALICE, ROOT_INODE, query), names, searches),
        lambda txn, query, names: trash.list_trash(txn, replace(query, uid=ALICE.uid), names),
    ):
        names, query, found = DirectoryNames(), m.ListTrash(is_resumable=True), []
        for _ in range(40):
            with md.store.read() as txn:
                reply = listing(counting := Counting(txn), query, names)
            assert counting.rows < 45
            found += [item.path for item in reply.items]
            query = replace(query, after_ns=reply.reached[0], after_ino=reply.reached[1])
        assert (reply.eof, found) == (True, [b"/team/d2/f", b"/team/d1/f", b"/team/d0/f"])
    md.do(m.Rename(ROOT, md.team, b"d0", md.team, b"renamed"))
    monkeypatch.undo()
    assert seen(md, ALICE, names=names)[-1] == b"/team/renamed/f"


@pytest.mark.parametrize("mishap", [None, "new leader", "lost reply"])
def test_pages_name_no_removal_of_another_user_and_count_each_entry_once(md, monkeypatch, mishap):
    monkeypatch.setattr(trash, "PAGE_ROWS", 15)
    own = []
    for owner, mode in ((ALICE, 0o664), (BOB, 0o600), (ALICE, 0o664)):
        own.append(removed(md, md.team, b"f", owner, ALICE, mode))
        for _ in range(12):
            removed(md, md.team, b"of bob", BOB, BOB)

    def ask(query):
        request = m.ListOwnTrash(ALICE, ROOT_INODE, query)
        return md.read(lambda txn, _: trash.list_own_trash(txn, request, DirectoryNames(), searches), None)

    for unlucky in range(9):
        searches, query, pages = Searches(), m.ListTrash(search=1), []
        while not (pages and pages[-1].eof) and len(pages) < 20:
            if len(pages) == unlucky and mishap == "new leader":
                searches = Searches()
            elif len(pages) == unlucky and mishap == "lost reply":
                ask(query)
            pages.append(reply := ask(query))
            query = replace(query, after_ns=reply.reached[0], after_ino=reply.reached[1])
        assert {one.reached[1] for one in pages} == set(own)
        assert [item.inode.ino for one in pages for item in one.items] == own[::2]
        assert (pages[-1].eof, sum(one.withheld for one in pages)) == (True, 1)


def test_page_of_long_paths_fits_into_an_extended_attribute(md):
    at = md.team
    for _ in range(250):
        at = md.mkdir(b"d" * 14, parent=at, mode=0o777).ino
    for number in range(15):
        removed(md, at, b"%255d" % number)
    reply = page(md, ALICE)
    assert reply.items
    assert not reply.eof
    assert len(msgspec.msgpack.encode(reply)) < 60_000


def under(md, grants, who, top):
    """The page that a restricted client gets."""
    with md.store.read() as txn:
        reach = Reach(txn, RestrictedClient("gpu", Grants(grants)))
        claimed = m.ListOwnTrash(replace(who, is_checked=True), top, m.ListTrash(), grants=(ROOT_INODE,))
        request = requests.RULES[m.LIST_OWN_TRASH](reach, claimed)
        listing = trash.list_own_trash(txn, request, DirectoryNames(), Searches())
        return replies.adjusted(reach, m.LIST_OWN_TRASH, request, listing)


def restore_under(md, grants, who, ino, origin, parent=None):
    asked = command(m.RestoreOwn(replace(who, is_checked=True), ino, origin, parent or origin, b"back"))
    with md.store.read() as txn:
        admitted = commands.admitted(Reach(txn, RestrictedClient("gpu", Grants(grants))), 0, asked)
    return (admitted if isinstance(admitted, m.Outcome) else md.entry([(0, admitted)])[0]).code


def test_grant_covers_only_what_was_removed_under_it(md):
    before, outside = removed(md, md.team, b"before"), removed(md, directory(md, b"other", 0o777), b"f")
    inner = directory(md, b"inner", 0o777, md.team)
    for root in (md.team, inner):
        md.do(MarkRealm(root, is_last=True), session=0)
    since, nested = removed(md, md.team, b"since"), removed(md, inner, b"nested")
    grants = Grant(b"/team", md.team, serial=1), Grant(b"/team/inner", inner, serial=2, read_only=True)
    assert [item.path for item in under(md, grants, ROOT, md.team).items] == [b"/since"]
    for top, code in ((ROOT_INODE, errno.EACCES), (inner, errno.EROFS)):
        with pytest.raises(PosixError) as refused:
            under(md, grants, ROOT, top)
        assert refused.value.errno == code
    assert [restore_under(md, grants, ROOT, ino, md.team) for ino in (before, outside)] == [errno.EACCES] * 2
    assert restore_under(md, grants, ROOT, nested, inner, md.team) == errno.EROFS
    with_root = (*grants, Grant(b"/", ROOT_INODE, serial=3))
    assert restore_under(md, with_root, ROOT, before, md.team) == errno.EACCES, "its ids are mapped by another grant"
    with md.store.read() as txn:
        reach = Reach(txn, RestrictedClient("gpu", Grants(grants)))
        assert commands.admitted(reach, 0, command(m.PurgeOwn(ALICE, before, 0, md.team))).code == errno.EACCES
    assert restore_under(md, grants, ROOT, since, md.team) == 0


def test_mapped_ids_decide_and_are_shown_as_the_machine_knows_them(md):
    md.do(MarkRealm(md.team, is_last=True), session=0)
    ino = removed(md, md.team, b"f", by=BOB)
    uids, gids = (IdRange(5, 5, ALICE.uid),), (IdRange(7, 7, TEAM),)
    grants = (Grant(b"/team", md.team, serial=1, squashes_root=True, uids=uids, gids=gids),)
    for who in (ROOT, ALICE, BOB):  # none of them is mapped
        assert under(md, grants, who, md.team).items == ()
        assert restore_under(md, grants, who, ino, md.team) == errno.ENOENT
    (item,) = under(md, grants, m.Credentials(5, 7), md.team).items
    assert (item.inode.uid, item.inode.gid, item.remover) == (5, 7, 65534)
    assert restore_under(md, grants, m.Credentials(5, 7), ino, md.team) == 0
