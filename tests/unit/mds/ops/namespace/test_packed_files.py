"""The form of NEW_FILES, and who reads it. `test_file_run.py` compares its rows with those of CREATE."""

import random
from contextlib import closing

import msgspec
import pytest
from msgspec.msgpack import decode, encode
from msgspec.structs import astuple, replace

from harness.daemons import stored
from harness.in_process.metadata import ROOT, Metadata, command, contents
from shoalfs.base.errors import BadMessage, StaleReceipt
from shoalfs.base.ids import ROOT_INODE, chunk_id
from shoalfs.base.limits import COMMAND_OVERHEAD_BYTES, MIB
from shoalfs.mds import messages as m
from shoalfs.mds.leader import quota_leases
from shoalfs.mds.messages.packed_files import PACKED_MIN, files_in, packed, unpacked
from shoalfs.mds.ops.invalidation import touched_by
from shoalfs.mds.ops.log_entry import decode_entry
from shoalfs.mds.ops.namespace.file_run import FileRun
from shoalfs.mds.ops.work import items_of
from shoalfs.mds.raft.journal import Journal, read_owner
from shoalfs.mds.raft.messages import payload_of
from shoalfs.mds.store.bounds import BOUNDS
from unit.mds.ops.namespace.test_file_run import ACL, History, step


def creates(md, count, parent=ROOT_INODE):
    """Every second file has a chunk."""
    first_ino, first = md.do(m.ReserveInodes(count)).first_ino, md.do(m.ReserveChunks(count)).first_sequence
    steps = []
    for at, ino in enumerate(range(first_ino, first_ino + count)):
        chunk = chunk_id(1, first + at)
        content = (b"", (md.extent(chunk, 0, 10),), md.receipts(chunk)) if at % 2 else (b"data", (), ())
        request = m.Create(ROOT, parent, b"%d" % ino, 0o644, True, 0, ino, *content, m.NewAttributes(mtime_ns=at))
        steps.append(step(request, ino))
    return steps


def with_columns(run, columns, count=PACKED_MIN):
    return replace(run, body=msgspec.Raw(encode((count, columns))))


@pytest.fixture
def md():
    md = Metadata()
    md.add_targets()
    return md


def test_columns_have_all_fields_of_a_create():
    """A step in which a further field is set has to stay single: add that to ``packed_files._row``."""
    kinds = m.Step, m.Create, m.Credentials, m.NewAttributes, m.Extent, m.Receipt
    assert [len(kind.__struct_fields__) for kind in kinds] == [5, 11, 4, 10, 8, 5]


@pytest.mark.parametrize("seed", range(4))
def test_packing_loses_nothing_and_fits_the_same_command(seed):
    history, runs = History(seed, in_bulk=False), 0
    history.reserve(1_000)
    for length in (4, 5, 9, 30) * 10:
        steps = list(decode(history.batch(length, 0.95).body, type=m.Steps).steps)
        sent = list(packed(steps))
        assert list(unpacked(sent)) == steps
        assert len(encode(sent)) <= sum(len(one.body) + COMMAND_OVERHEAD_BYTES for one in steps)
        runs += [one.op for one in sent].count(m.NEW_FILES)
    assert runs > 5


@pytest.mark.parametrize(("groups", "receipts", "is_packed"), [(256, 16, True), (257, 16, False), (256, 17, False)])
def test_only_what_the_columns_accept_is_packed(md, groups, receipts, is_packed):
    files = [decode(one.body, type=m.Create) for one in creates(md, 8)[1::2]]
    who = m.Credentials(0, 0, tuple(range(groups)))
    steps = [step(replace(file, who=who, receipts=file.receipts[:1] * receipts), file.ino) for file in files]
    assert (len(sent := list(packed(steps))) == 1) == is_packed
    assert list(unpacked(sent)) == steps


@pytest.mark.parametrize("is_packed_first", [False, True])
def test_batch_repeated_in_the_other_form_gets_the_same_reply(md, is_packed_first):
    steps = creates(md, 12)
    forms = [m.Steps(tuple(steps[:8])), m.Steps(tuple(packed(steps[:8])))][:: -1 if is_packed_first else 1]
    first, again = (md.entry([(md.session, command(form, slot=1, seq=1))]) for form in forms)
    assert again == first
    assert len(md.do(m.Steps(tuple(packed(steps[8:])), after=(1, 1, 8))).outcomes) == 4


def test_admission_sees_each_file_and_an_entry_takes_more_of_them(md):
    steps = creates(md, 20) + creates(md, 20, md.mkdir(b"d").ino)
    single, together = (command(m.Steps(tuple(form))) for form in (steps, packed(steps)))
    with md.store.read() as txn:
        assert touched_by(txn, [together]) == touched_by(txn, [single])
        assert (items_of(txn, BOUNDS, single), items_of(txn, BOUNDS, together)) == (40, 10)


@pytest.mark.parametrize("is_given_away", [False, True])
def test_quotas_see_the_same_directories_and_owners_in_both_forms(md, is_given_away):
    steps = creates(md, 8) + creates(md, 8, md.mkdir(b"d").ino)
    steps[3] = step(replace(decode(steps[3].body, type=m.Create), who=m.Credentials(0, 7)), steps[3].ino)
    steps += [step(m.SetAttr(ROOT, steps[5].ino, uid=9), steps[5].ino)] * is_given_away
    single, together = (command(m.Steps(tuple(form)), slot=1) for form in (steps, packed(steps)))
    outcomes = md.entry([(md.session, together)])
    with md.store.read() as txn:
        places, wanted = (set(quota_leases._made(txn, [form], outcomes)) for form in (together, single))
    assert places == wanted
    assert len(places) == 3 + is_given_away


@pytest.mark.parametrize("at", [1, 3, 7])
@pytest.mark.parametrize("wrong", [None, {"target_epoch": 99}, {"target": 99}, {"chunk_hash": b"x" * 16}, {"chunk": 1}])
def test_receipts_of_other_files_do_not_vouch_for_a_chunk(md, at, wrong):
    steps = creates(md, 8)
    file = decode(steps[at].body, type=m.Create)
    receipts = tuple(replace(one, **wrong) for one in file.receipts) if wrong else ()
    steps[at] = step(replace(file, receipts=receipts), file.ino)
    outcomes = md.do(m.Steps(tuple(packed(steps)))).outcomes
    assert [outcome.code for outcome in outcomes] == [0] * at + [StaleReceipt.code]


INHERITED = {
    "watched_ns": lambda ino: (m.ScratchRule(ino, expire_ms=60_000), 0),
    "in_cache": lambda ino: (m.SetScratch(ino, True, MIB), 0),
    "acl": lambda ino: (m.SetXattr(ROOT, ino, m.ACL_DEFAULT, ACL), None),
    "gid": lambda ino: (m.SetAttr(ROOT, ino, mode=0o2777, gid=7), None),
}


@pytest.mark.parametrize("field", INHERITED)
def test_packed_files_inherit_what_their_directory_has_now(field, monkeypatch):
    """Their kind is known from before the directory has changed."""

    def fill_twice(pack):
        md, found = Metadata(), []
        md.add_targets()
        parent = md.mkdir(b"d").ino
        for _ in range(2):
            outcomes = md.do(m.Steps(tuple(pack(creates(md, 8, parent))))).outcomes
            files = [decode(outcome.body, type=m.Created).inode for outcome in outcomes]
            found.append(({getattr(file, field) for file in files}, outcomes, contents(md.store)))
            md.do(m.Steps(tuple(step(m.Unlink(ROOT, parent, b"%d" % one.ino), one.ino) for one in files)))
            request, session = INHERITED[field](parent)
            md.do(request, session=session)
        assert found[0][0].isdisjoint(found[1][0])
        return found, contents(md.store)

    in_runs = fill_twice(packed)
    monkeypatch.setattr(FileRun, "apply", lambda *_: 0)
    assert in_runs == fill_twice(list)


def test_packed_files_count_towards_the_steps_of_a_command(md):
    steps = creates(md, m.STEPS_TOGETHER_MAX + 1)
    with pytest.raises(BadMessage, match="at most 256 steps"):
        md.do(m.Steps((*packed(steps[:100]), *packed(steps[100:]))))


def test_it_is_refused_in_entries_of_version_15():
    md = History(0, 15).md
    (outcome,) = md.do(m.Steps(tuple(packed(creates(md, 8))))).outcomes
    assert outcome.code == BadMessage.code


def test_stored_log_has_the_files_that_its_mount_has_shown(tmp_path):
    manifest, log = stored.unpack("store-4-log-19", tmp_path), tmp_path / "state/data/mds-1/log"
    with closing(Journal(log, (owner := read_owner(log)).cluster_id, owner.node)) as journal:
        entries = [decode_entry(data) for one, _, _ in journal.entries if one and (data := payload_of(one))]
    batches = [decode(one.body, type=m.Steps) for entry in entries for _, one in entry.commands if one.op == m.Op.STEPS]
    runs = [one for batch in batches for one in batch.steps if one.op == m.NEW_FILES]
    files = [decode(one.body, type=m.Create) for one in unpacked(runs)]
    assert {(bool(file.data), len(file.extents), len(file.receipts)) for file in files} == {
        (0, 0, 0),
        (1, 0, 0),
        (0, 1, 2),
    }
    for file in files:
        shown = manifest[(b"./packed/" + file.name).hex()]
        assert shown["size"] == len(file.data) + sum(extent.length_bytes for extent in file.extents)
        assert (shown["mode"] & 0o777, shown["mtime_ns"]) == (file.mode & ~file.umask, file.attributes.mtime_ns)


def test_unreadable_columns_are_refused_as_a_step(md):
    (run,) = packed(creates(md, PACKED_MIN))
    files = files_in(run)
    wrong = [
        replace(files, names=files.names[1:]),
        replace(files, kind_of=b"\0\0\0\1"),
        replace(files, part_of=b"\0\0\0\7"),
        replace(files, kinds=[(*astuple(files.kinds[0]), 0)]),
        (*astuple(files), 0),
        replace(files, parts=[part * 17 for part in files.parts]),
        replace(files, kinds=[replace(files.kinds[0], who=(0, 0, (1,) * 257, False))]),
    ]
    nested = b"\xdc\0\x10" + encode(files.kinds) + b"\xc4\0\x90\x90" + b"\x91" * 1_000_000 + b"\xc0"
    runs = [with_columns(run, columns) for columns in (*map(encode, wrong), nested, b"")]
    for one in (*runs, *(with_columns(run, encode(files), count) for count in (0, 3, 1 << 40))):
        with md.store.read() as txn:
            touched_by(txn, [command(m.Steps((one,)))])
        assert [outcome.code for outcome in md.do(m.Steps((one, run))).outcomes] == [BadMessage.code]


@pytest.mark.long
def test_damaged_columns_that_are_readable_mean_their_single_steps():
    chance, nodes, readable = random.Random(0), (Metadata(), Metadata()), 0
    for md in nodes:
        md.add_targets()
    for _ in range(300):
        (run,), _ = (packed(creates(md, PACKED_MIN)) for md in nodes)
        columns = list(astuple(files_in(run)))
        column = chance.choice([one for one in columns[2:-2] if isinstance(one, list)])
        odd = (
            (b"", b"/", b".", bytes(300)) if isinstance(column[0], bytes) else (-1, 0, 1, -1 << 63, (1 << 64) - 1, None)
        )
        column[chance.randrange(PACKED_MIN)] = chance.choice((*odd, column[0], column[1]))
        run = with_columns(run, encode(columns))
        readable += files_in(run) is not None
        assert nodes[0].do(m.Steps((run,))) == nodes[1].do(m.Steps(tuple(unpacked([run]))))
    assert contents(nodes[0].store) == contents(nodes[1].store)
    assert readable > 200
    assert not nodes[0].findings()


def test_odd_kinds_and_parts_mean_their_single_operations(monkeypatch):
    numbers = -1, 0, 2, 0o7777, 1 << 32, -1 << 63, (1 << 64) - 1

    def changed(files):
        (kind,) = files.kinds
        for odd in numbers:
            kinds = [replace(kind, **{field: odd}) for field in ("parent", "mode", "umask")]
            kinds += [replace(kind, who=who) for who in ((odd, 0, (), True), (0, odd, (), True), (5, 5, (odd,), False))]
            kinds += [replace(kind, rights=one) for one in ((odd, None, None), (None, odd, None), (None, None, odd))]
            yield from ({"kinds": [one]} for one in kinds)
            for holder in ((odd, 1, True), (1, odd, False)):
                yield {"parts": [part and (holder, *part[1:]) for part in files.parts]}

    def apply_all(unpack):
        md = Metadata()
        md.add_targets()
        replies = []
        for fields in changed(files_in(*packed(creates(md, PACKED_MIN)))):
            (run,) = packed(creates(md, PACKED_MIN))
            run = with_columns(run, encode(replace(files_in(run), **fields)))
            replies.append(md.do(m.Steps(tuple(unpack([run])))))
        assert not md.findings()
        return replies, contents(md.store)

    in_runs = apply_all(list)
    monkeypatch.setattr(FileRun, "apply", lambda *_: 0)
    assert in_runs == apply_all(unpacked)
