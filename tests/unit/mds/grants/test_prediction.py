"""What a mount predicts under a grant that maps ids is what the leader does; and the leader relies on none of it."""

import errno
import random
import typing
from collections import Counter

import msgspec
import pytest
from msgspec.structs import replace

from harness.in_process.metadata import OP_OF, ROOT, Metadata, command
from shoalfs.base.errors import ChunkNotReserved
from shoalfs.base.ids import ROOT_INODE, chunk_id
from shoalfs.mds import messages as m
from shoalfs.mds.client.id_mapping import IdMapping
from shoalfs.mds.grants import commands, replies, requests
from shoalfs.mds.grants.reach import Reach, RestrictedClient
from shoalfs.mds.messages import acl
from shoalfs.mds.messages.grants import NOBODY, Grant, Grants, IdRange, MarkRealm
from shoalfs.mds.messages.packed_files import packed
from shoalfs.mds.model.access import ids
from shoalfs.mds.ops.table import OPERATIONS
from shoalfs.mds.query import reads

TERMS = {
    "squash": {"squashes_root": True},
    "ranges": {"uids": (IdRange(1, 2, 101),), "gids": (IdRange(1, 2, 101),)},
    "users only": {"uids": (IdRange(1, 2, 101),)},
    "root in a range": {"uids": (IdRange(0, NOBODY, 100),), "gids": (IdRange(0, NOBODY, 100),)},
    "and squashed": {"squashes_root": True, "uids": (IdRange(0, 2, 100),), "gids": (IdRange(0, NOBODY, 100),)},
    "a user is root": {"uids": (IdRange(1, 2, 0),), "gids": (IdRange(1, 2, NOBODY - 1),)},
}
STORED = (0, 1, 2, 100, 101, 102, NOBODY, NOBODY + 100)
LOCAL = (0, 1, 2, 3, NOBODY)


class Machine(Metadata):
    """It has a grant with these terms for `team`, and one that maps nothing for `free`."""

    def __init__(self, **terms):
        super().__init__()
        self.team, self.free = (self.mkdir(name, mode=0o777).ino for name in (b"team", b"free"))
        for root in (self.team, self.free):
            self.do(MarkRealm(root, is_last=True), session=0)
        self.grant = Grant(b"/team", self.team, serial=1, **terms)
        self.restricted = RestrictedClient("gpu", Grants((self.grant, Grant(b"/free", self.free, serial=2))))
        self.ids = IdMapping()
        self.ids.enable(lambda root_uid: None)
        self.ids.learn(self.restricted.terms)
        self.numbers = iter(range(first := self.do(m.ReserveInodes(4_096)).first_ino, first + 4_096))

    def ask(self, function, *arguments, applied=(1, 2)):
        with self.store.read() as txn:
            return function(Reach(txn, self.restricted, applied=applied), *arguments)

    def shown(self, ino):
        return ids.shown(self.grant, self.ask(Reach.find, ino))

    def send(self, request):
        """Returns the error codes of the command, or of its steps."""
        admitted = self.ask(commands.admitted, self.session, command(request, seq=next(self.seq)))
        outcome = admitted if isinstance(admitted, m.Outcome) else self.entry([(self.session, admitted)])[0]
        if outcome.code or not isinstance(request, m.Steps):
            return [outcome.code]
        return [one.code for one in msgspec.msgpack.decode(outcome.body, type=m.Stepped).outcomes]


def step(request, ino, replaced=0):
    return m.Step(OP_OF[type(request)], command(request).body, ino, replaced)


def give_rights(fs, chance, ino):
    mode = chance.choice((0o777, 0o1777, 0o775, 0o755, 0o700, chance.randrange(0o2000)))
    fs.do(m.SetAttr(ROOT, ino, mode=mode, uid=chance.choice(STORED), gid=chance.choice(STORED)))
    if chance.random() < 0.25:
        tags = sorted((*acl.Tag, acl.Tag.GROUP))
        listed = tuple(acl.AclEntry(tag, chance.choice((0, 5, 7, 7)), chance.choice(STORED)) for tag in tags)
        fs.do(m.SetXattr(ROOT, ino, m.ACL_ACCESS, acl.encode(listed)))


def random_call(fs, chance, name):
    """A request in a new directory with the files `a` and `b`; the inode of its step; and the names."""
    parent = fs.mkdir(name, parent=fs.team).ino
    names = {(parent, one): fs.create(one, parent=parent).ino for one in (b"a", b"b")}
    for ino in (parent, *names.values()):
        give_rights(fs, chance, ino)
    who = m.Credentials(*chance.choices(LOCAL, k=2), tuple(chance.sample(LOCAL, chance.randrange(3))), is_checked=True)
    file, new, either = names[parent, b"a"], next(fs.numbers), chance.choice((parent, *names.values()))
    calls = [
        (m.Create(who, parent, b"new", 0o640, True, ino=new), new),
        (m.Mkdir(who, parent, b"new", 0o750), new),
        (m.Link(who, file, parent, b"new"), file),
        (m.Unlink(who, parent, b"a"), file),
        (m.Rename(who, parent, b"a", parent, chance.choice((b"b", b"new"))), file),
        (m.SetXattr(who, file, b"user.a", b"b"), file),
        (m.SetAttr(who, parent, mode=chance.choice((0o700, 0o2770))), parent),
        (m.SetAttr(who, either, uid=chance.choice((None, who.uid, 1)), gid=chance.choice(LOCAL)), either),
        (m.SetAttr(who, either, mtime_ns=chance.choice((5, m.NOW))), either),
    ]
    return *chance.choice(calls), names


@pytest.mark.parametrize("terms", TERMS)
def test_predicted_step_is_accepted_and_has_the_predicted_owner(terms):
    fs, chance, predicted = Machine(**TERMS[terms]), random.Random(terms), Counter()
    for number in range(150):
        request, ino, names = random_call(fs, chance, b"%d" % number)
        file = names[next(iter(names))]
        for write in (False, True):
            if fs.ids.may_open(request.who, fs.shown(file), True, write):
                opened = fs.ask(requests.RULES[m.OPEN], m.Open(request.who, fs.session, file, True, write))
                assert fs.read(reads.open_, opened)
        if (allowed := fs.ids.allowed(request, fs.shown, names.get)) is None:
            continue
        predicted[type(request)] += 1
        replaced = names.get(m.names_of(request)[1], 0) if isinstance(request, m.Rename) else 0
        # The caller's own request must pass as well as the step with the credentials that the mount has chosen.
        assert fs.send(m.Steps((step(chance.choice((request, allowed)), ino, replaced),))) == [0], request
        after = fs.shown(ino)
        if isinstance(request, m.Create | m.Mkdir):
            assert (after.uid, after.gid, after.is_marked) == (allowed.who.uid, allowed.who.gid, False)
        elif isinstance(request, m.SetAttr):
            assert request.mode in (None, after.mode & 0o7777)
            assert (request.uid, request.gid) in {(uid, gid) for uid in (None, after.uid) for gid in (None, after.gid)}
    assert len(predicted) == 7


def test_step_on_a_new_inode_is_mapped_by_the_grant_of_its_directory():
    fs = Machine(squashes_root=True)
    directory, file, other = (next(fs.numbers) for _ in range(3))
    steps = [
        step(m.Mkdir(ROOT, fs.team, b"d", 0o755), directory),
        step(m.Create(ROOT, directory, b"f", 0o644, True, ino=file), file),
        step(m.Create(ROOT, fs.free, b"f", 0o644, True, ino=other), other),
        step(m.SetAttr(ROOT, other, uid=7), other),
        step(m.SetAttr(replace(ROOT, is_checked=True), file, uid=0), file),
    ]
    assert fs.send(m.Steps(tuple(steps))) == [0, 0, 0, 0, errno.EPERM]
    assert [fs.shown(ino).uid for ino in (directory, file, other)] == [NOBODY, NOBODY, 7]


@pytest.mark.parametrize("terms", [{}, {"squashes_root": True}], ids=["as they are", "mapped"])
def test_each_packed_file_is_checked_and_mapped(terms):
    fs = Machine(**terms)
    fs.add_targets()
    foreign = chunk_id(
        1, fs.do(m.ReserveChunks(1), session=fs.do(m.OpenSession(bytes(16), "other"), session=0).session).first_sequence
    )

    def send(**last):
        inos = [next(fs.numbers) for _ in range(6)]
        files = [
            m.Create(ROOT, fs.team, b"%d" % ino, 0o644, True, 0, ino, attributes=m.NewAttributes()) for ino in inos
        ]
        files[-1] = replace(files[-1], **last)
        (run,) = packed([step(file, file.ino) for file in files])
        return fs.send(m.Steps((run,))), inos

    assert send(parent=ROOT_INODE)[0] == [errno.EACCES]
    assert send(extents=(fs.extent(foreign, 0, 9),), receipts=fs.receipts(foreign))[0] == [ChunkNotReserved.code]
    codes, inos = send(parent=fs.free)
    assert codes == [0] * 6
    assert [fs.ask(Reach.find, ino).uid for ino in inos] == [NOBODY if terms else 0] * 5 + [0]


def test_number_without_a_known_grant_is_refused_where_ids_are_mapped():
    """Another request may create it under a stricter grant before this one is applied."""
    fs = Machine(squashes_root=True)
    ino, inner = next(fs.numbers), next(fs.numbers)
    change = m.SetAttr(ROOT, ino, uid=0)
    as_file = step(m.Create(ROOT, fs.free, b"f", 0o644, True, ino=ino), ino)
    inside = step(m.Create(ROOT, ino, b"f", 0o644, True, ino=inner), inner)
    for request in (change, m.Steps((step(change, ino),)), m.Steps((as_file, inside))):
        assert fs.send(request) == [errno.ESTALE]


@pytest.mark.parametrize("applied", [(1, 2), (2,), None], ids=["present grants", "outdated grants", "no grants"])
def test_leases_are_for_what_some_user_may_and_a_session_that_predicts(applied):
    fs, predicts = Machine(**TERMS["ranges"]), applied == (1, 2)
    own, foreign = (fs.mkdir(name, parent=fs.team, mode=0o700).ino for name in (b"own", b"foreign"))
    places = ((b"private", own), (b"hidden", own), (b"kept", foreign))
    private, hidden, kept = (fs.create(name, parent=parent, mode=0o600).ino for name, parent in places)
    for ino in (own, private):
        fs.do(m.SetAttr(ROOT, ino, uid=101))

    def admitted(method, request):
        return fs.ask(requests.RULES[method], request, applied=applied)

    fetched = admitted(m.FETCH_FILES, m.FetchFiles(fs.session, (private, hidden, kept)))
    assert fetched.inos == (private * predicts, 0, 0)
    free = admitted(m.LEASE_FREE, m.LeaseFree(fs.session, (), (own, private, hidden, foreign, kept)))
    assert getattr(free, "wanted", None) == ((own, private, hidden, foreign) if predicts else None), "names may change"
    listed = admitted(m.READDIR_MANY, m.ReadDirMany(m.MOUNT_CREDENTIALS, (own, foreign), fs.session))
    assert (listed.who.is_checked, listed.inos) == ((True, (own, 0)) if predicts else (False, (own, foreign)))
    for directory, is_granted in ((own, predicts), (foreign, False)):
        lease = admitted(m.LEASE_WRITE, m.LeaseWrite(fs.session, directory))
        claim = admitted(m.CLAIM, m.Claim(m.Credentials(1, 1, (), True), fs.session, m.ClaimedName(directory, b"n", 9)))
        assert isinstance(lease, m.LeaseWrite) == is_granted
        asked = admitted(m.GET_CREDITS, m.GetCredits(directory, (7, 7)))
        assert asked == (m.GetCredits(own, None, True) if directory == own else requests.Answered(m.AccountCredits()))
        assert getattr(claim, "who", None) == (m.Credentials(101, 101) if is_granted else None)
    assert fs.ask(replies.adjusted, m.GET_CREDITS, asked, m.AccountCredits(), applied=applied) == m.AccountCredits()
    renewed = fs.ask(replies.adjusted, m.RENEW, None, m.Renewed(1, 1, False, takes_steps=True), applied=applied)
    expected = {(1, 2): (True, None), (2,): (True, fs.restricted.terms), None: (False, ())}[applied]
    assert (renewed.takes_steps, renewed.grants) == expected


def test_mount_predicts_nothing_in_a_foreign_realm_if_its_grants_differ():
    fs = Machine(squashes_root=True)
    inner = fs.mkdir(b"inner", parent=fs.team, mode=0o777).ino
    fs.do(MarkRealm(inner, is_last=True), session=0)
    creators = [fs.ids.creator(ROOT, fs.shown(ino)) for ino in (fs.team, fs.free, inner)]
    assert [who and who.uid for who in creators] == [NOBODY, 0, None]


def test_every_inode_in_a_reply_is_mapped_back():
    """Other replies have their inodes in fields of their own, where :func:`replies.adjusted` finds them."""

    def has_inode(hint):
        is_message = isinstance(hint, type) and issubclass(hint, msgspec.Struct)
        parts = typing.get_type_hints(hint).values() if is_message else typing.get_args(hint)
        return hint is m.Inode or any(map(has_inode, parts))

    kinds = {method.reply for method in requests.RULES} | {OPERATIONS[op].reply for op in m.FOOTPRINTS}
    nested = {
        kind
        for kind in kinds
        for hint in typing.get_type_hints(kind).values()
        if has_inode(hint) and hint not in (m.Inode, m.Inode | None)
    }
    assert nested == {m.Listing, m.Listings, m.FoundMany, m.FetchedMany, m.TrashListing}
