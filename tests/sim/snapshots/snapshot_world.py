"""Random operations on a state machine with snapshots, each of which is compared with a full copy of its tree.

A second node applies the same log in other batches, and crashes before and after its commits. It must reach the same
rows, although it has other things cached.
"""

import errno
import random
from contextlib import suppress
from functools import partial
from itertools import count
from operator import attrgetter

from msgspec.structs import replace

from harness.in_process.memory_store import MemoryStore
from harness.in_process.metadata import CLUSTER, LAYOUT, POOLS, ROOT, Metadata, bounded, command, contents
from shoalfs.base import snapshot_numbers as numbers
from shoalfs.base.errors import LayoutConflict, PosixError
from shoalfs.base.ids import ROOT_INODE
from shoalfs.mds import messages as m
from shoalfs.mds.model import inode as inodes
from shoalfs.mds.model.history.view import with_snapshots
from shoalfs.mds.model.store_format import format_store
from shoalfs.mds.ops.state_machine import Machine, OnDamage
from shoalfs.mds.query import reads
from shoalfs.mds.store import keys, records
from sim.broken import Broken

NAMES = [b"a", b"a\x01", b"b", b"c", b"n" * 255]
SIZE_MAX = 600


def places_of(extents):
    """Where each byte is, however the extents are cut."""
    return {
        one.offset_bytes + at: (one.chunk, one.chunk_offset_bytes + at)
        for one in extents
        for at in range(one.length_bytes)
    }


def copy_of(txn, ino, is_omitted=attrgetter("is_scratch")):
    """All that a client can read below an inode, by the reads of the service."""
    inode = reads.getattr_(txn, m.GetAttr(ino)).inode
    names = reads.listxattr(txn, m.ListXattr(ROOT, ino)).names
    found = {
        "inode": replace(inode, ino=numbers.original(ino), parent=0, atime_ns=0),
        "xattrs": {name: reads.getxattr(txn, m.GetXattr(ROOT, ino, name)).value for name in names},
    }
    if inode.is_symlink:
        found["target"] = reads.readlink(txn, m.ReadLink(ino)).target
    elif inode.is_file:
        whole, found["inline"] = reads.get_extents(txn, m.GetExtents(ino, 0, 1 << 40))
        found["extents"] = whole.extents
        found["middle"] = reads.get_extents(txn, m.GetExtents(ino, SIZE_MAX // 2, 50))[0].extents
        answer, data = reads.fetch_files(txn, m.FetchFiles(1, (ino,)))
        (fetched,) = answer.items
        assert fetched.inode is None or (fetched.extents, b"".join(data)) == (whole.extents, found["inline"])
    elif inode.is_dir and is_omitted(found["inode"]):
        found["inode"] = replace(found["inode"], size_bytes=0, nlink=2, in_cache=False)
        assert not numbers.is_shown(ino) or not entries_of(txn, ino)
    elif inode.is_dir:
        entries = entries_of(txn, ino)
        found["entries"] = [
            (cookie, name, copy_of(txn, child, is_omitted)) for name, (cookie, child) in entries.items()
        ]
    return found


def entries_of(txn, directory):
    """The listing, in small pages, which must agree with lookups."""
    found, cookie = {}, 0
    while True:
        page = reads.readdir(txn, m.ReadDir(ROOT, directory, cookie, 2))
        for entry in page.entries:
            found[entry.name] = (cookie := entry.cookie), records.INODE.decode(b"", bytes(entry.inode)).ino
        if page.eof:
            break
    looked_up, _ = reads.lookup_many(txn, m.LookupMany(ROOT, tuple((directory, name) for name in NAMES)))
    for name, item in zip(NAMES, looked_up.items, strict=True):
        assert item.errno == (0 if name in found else errno.ENOENT)
        assert item.errno or records.INODE.decode(b"", bytes(item.inode)).ino == found[name][1]
    return found


def files_in(copy):
    if copy["inode"].is_file:
        yield copy
    for _, _, child in copy.get("entries", ()):
        yield from files_in(child)


class Crash(Exception):
    """Before the commit of a transaction."""


class World(Metadata):
    def __init__(self, seed):
        self.log = []
        super().__init__()
        self.random = random.Random(seed)
        self.add_targets()
        self.copies = {}  # by snapshot
        self.removed = []
        self.chunks = set()
        self.compared = self.restored = 0
        self._names = count()
        self._reserved = iter(())

    def apply(self, data):
        self.log.append(data)
        return super().apply(data)

    def shown(self, txn):
        return with_snapshots(self.machine.history, txn)

    def rows(self, table):
        with self.store.read() as txn:
            return list(txn.range(*keys.all_of(table)))

    def some(self, wanted):
        found = [inode for row in self.rows(b"I") if wanted(inode := records.INODE.decode(*row))]
        if not found:
            raise PosixError(errno.ENOENT)
        return self.random.choice(found)

    def file(self):
        return self.some(lambda inode: inode.is_file)

    def directory(self):
        return self.some(lambda inode: inode.is_dir and inode.nlink).ino

    def new_name(self):
        return self.directory(), self.random.choice(NAMES)

    def old_name(self):
        key, _ = self.random.choice(self.rows(b"D") or [(keys.dentry(ROOT_INODE, b"a"), b"")])
        return keys.first_field(key), keys.name_of(key)

    def span(self):
        return self.random.randrange(SIZE_MAX), self.random.randrange(1, self.random.choice((20, 300)))

    # --- operations --------------------------------------------------------------------------------------------------

    def write_chunk(self):
        file = self.file()
        how = {"append": True} if self.random.random() < 0.2 else {"inline_version": file.data_version}
        self.write(file.ino, *self.span(), **how)
        self.chunks.update(records.EXTENT.decode(*row).chunk for row in self.rows(b"X"))

    def steps(self):
        """With numbers that were reserved before a snapshot, and without the single operations."""
        if (ino := next(self._reserved, None)) is None:
            first = self.do(m.ReserveInodes(8)).first_ino
            ino, self._reserved = first, iter(range(first + 1, first + 8))
        made = m.Create(ROOT, *self.new_name(), 0o644, True, ino=ino, data=self.random.randbytes(9))
        steps = [m.Step(m.Op.CREATE, command(made).body, ino)]
        if (entry := self.read(records.DENTRY.load, keys.dentry(*(name := self.old_name())))) is not None:
            steps.append(m.Step(m.Op.UNLINK, command(m.Unlink(ROOT, *name)).body, entry.ino))
        self.do(m.Steps(tuple(steps)))

    def merge(self):
        ino = self.file().ino
        piece, *_ = self.read(reads.get_extents, m.GetExtents(ino, 0, 1 << 40))[0].extents or (None,)
        if piece is not None and piece.length_bytes > 1:
            middle, chunk = piece.offset_bytes + 1, self.chunk()
            pieces = piece.part(piece.offset_bytes, middle), piece.part(middle, piece.end_bytes)
            merged = self.extent(chunk, piece.offset_bytes, piece.length_bytes)
            self.do(m.MergeExtents(ino, pieces, merged, self.receipts(chunk)))

    def restore_file(self):
        """A new file gets the bytes of one in a snapshot."""
        found = [(one, file) for one, copy in self.copies.items() for file in files_in(copy) if file["extents"]]
        if not found:
            return
        snapshot, old = self.random.choice(found)
        directory, name = self.new_name()
        new, done = self.create(name, parent=directory).ino, 0
        while done < old["inode"].size_bytes:
            request = m.CloneRange(numbers.shown(snapshot.view, old["inode"].ino), new, done, done, 1 << 30)
            done += self.do(request).length_bytes
        assert places_of(self.read(copy_of, new)["extents"]) == places_of(old["extents"])
        self.restored += 1

    def upkeep(self):
        """What the leader does in the background, a part of it."""
        for table, request in ((b"O", m.Reap), (b"C", m.Trim), (b"Q", lambda ino: m.PurgeTrash((ino,)))):
            for key, _ in self.rows(table):
                if self.random.random() < 0.6:
                    self.do(request(keys.first_field(key)), session=0)

    def operate(self):
        rng, operator, at = self.random, partial(self.do, session=0), self.now_ns
        choices = [
            (6, lambda: self.do(m.Create(ROOT, *self.new_name(), 0o644, True))),
            (5, lambda: self.do(m.Mkdir(ROOT, *self.new_name(), 0o755))),
            (1, lambda: self.do(m.Symlink(ROOT, *self.new_name(), rng.randbytes(4).hex().encode()))),
            (4, lambda: self.do(m.Link(ROOT, self.file().ino, *self.new_name()))),
            (4, lambda: self.do(m.Unlink(ROOT, *self.old_name()))),
            (2, lambda: self.do(m.Rmdir(ROOT, *self.old_name()))),
            (6, lambda: self.do(m.Rename(ROOT, *self.old_name(), *self.new_name()))),
            (2, lambda: self.do(m.Rename(ROOT, *self.old_name(), *self.old_name(), rng.choice((0, 2))))),
            (1, lambda: self.do(m.Tmpfile(ROOT, self.directory(), 0o600, linkable=True))),
            (3, lambda: self.write_inline(self.file().ino, rng.randrange(50), rng.randbytes(rng.randrange(1, 40)))),
            (12, self.write_chunk),
            (3, lambda: self.do(m.SetAttr(ROOT, self.file().ino, size_bytes=rng.randrange(SIZE_MAX)))),
            (2, lambda: self.do(m.SetAttr(ROOT, self.some(bool).ino, uid=rng.randrange(3)))),
            (2, lambda: self.do(m.Allocate(self.file().ino, *self.span(), 0x03))),
            (2, lambda: self.do(m.CloneRange(self.file().ino, self.file().ino, rng.randrange(50), *self.span()))),
            (2, lambda: self.do(m.SetXattr(ROOT, self.some(bool).ino, b"user." + rng.choice(NAMES[:3]), b"%d" % at))),
            (1, lambda: self.do(m.RemoveXattr(ROOT, self.some(bool).ino, b"user.a"))),
            (1, lambda: operator(m.NoteReads(1, (m.ReadFile((one := self.file()).ino, one.atime_ns, self.now_ns),)))),
            (1, lambda: operator(m.SetScratch(one := self.directory(), one > 1 and rng.random() < 0.5))),
            (1, lambda: operator(m.Upkeep(trash_retention_ms=rng.choice((0, 1 << 30))))),
            (2, lambda: operator(m.RestoreTrash(self.some(lambda one: not one.nlink).ino, *self.new_name()))),
            (3, self.steps),
            (2, self.merge),
            (2, self.restore_file),
            (3, self.upkeep),
            (4, self.take),
            (2, self.remove),
            (5, self.sweep),
        ]  # fmt: skip
        with suppress(PosixError, LayoutConflict):
            rng.choices([work for _, work in choices], [weight for weight, _ in choices])[0]()

    # --- snapshots ---------------------------------------------------------------------------------------------------

    def take(self):
        root = self.random.choice((ROOT_INODE, self.directory(), self.directory()))
        request = m.CreateSnapshot(f"s{next(self._names)}", root, b"/", b"token")
        if self.random.random() < 0.2:  # a leader fails before it confirms
            abandoned = self.do(request, session=0)
            with suppress(PosixError, LayoutConflict):
                self.write_chunk()
            self.removed.append(abandoned.generation)
        copy, made = self.read(copy_of, root), self.do(request, session=0)
        if self.random.random() < 0.3:
            self.operate()  # while the targets sync
        self.copies[self.do(m.ConfirmSnapshot(made.generation), session=0)] = copy

    def remove(self):
        if self.copies:
            snapshot = self.random.choice(list(self.copies))
            self.do(m.RemoveSnapshot(snapshot.generation), session=0)
            del self.copies[snapshot]
            self.removed.append(snapshot.generation)

    def sweep(self):
        for _ in range(self.random.randrange(1, 8)):
            if self.removed and self.do(m.SweepSnapshot(one := self.random.choice(self.removed)), session=0).done:
                self.removed.remove(one)

    # --- what must hold ----------------------------------------------------------------------------------------------

    def compare(self):
        with self.store.read() as txn:
            for snapshot, copy in self.copies.items():
                found = copy_of(self.shown(txn), numbers.shown(snapshot.view, snapshot.root), snapshot.omits)
                require(found == copy, f"snapshot {snapshot.name} has changed")
                for chunk in {extent.chunk for file in files_in(copy) for extent in file["extents"]}:
                    require(txn.get(keys.chunk_use(chunk)), f"a chunk of {snapshot.name} is not counted")
                    require(txn.get(keys.garbage(chunk)) is None, f"a chunk of {snapshot.name} is garbage")
                self.compared += 1
        require(not (findings := self.findings()), f"fsck finds {findings}")

    def check_nothing_is_left(self):
        while self.copies or self.removed:
            self.remove()
            self.sweep()
            self.compare()
        require(not any(map(self.rows, (b"b", b"B", b"Y", b"d", b"e"))), "rows are left over")
        used = {records.EXTENT.decode(*row).chunk for row in self.rows(b"X")}
        require({keys.first_field(key) for key, _ in self.rows(b"K")} == used, "chunks are left over")
        require({keys.first_field(key) for key, _ in self.rows(b"Z")} >= self.chunks - used, "chunks are left over")
        with self.store.read() as txn:
            require(inodes.load_counters(txn).held_bytes == 0, "bytes still count as held")

    def check_other_node(self):
        store = MemoryStore()
        format_store(store, CLUSTER, POOLS, LAYOUT)
        machine, entries = Machine(store, OnDamage.STOP), [(at, 1, data) for at, data in enumerate(self.log, 1)]
        while batch := entries[machine.applied_index : machine.applied_index + self.random.randrange(1, 60)]:
            with suppress(Crash):
                machine.apply(_crashing(batch) if self.random.random() < 0.2 else batch)
            if self.random.random() < 0.2:
                machine = Machine(store, OnDamage.STOP)
        require(contents(store) == contents(self.store), "the nodes differ")


def require(holds, violation):
    if not holds:
        raise Broken(violation)


def _crashing(batch):
    yield from batch
    raise Crash


def run(seed, operations=350):
    world = World(seed)
    with bounded(rows_max=world.random.choice((2, 3, 100))):
        for number in range(operations):
            world.operate()
            if number % 50 == 49:
                world.compare()
            elif number % 50 == 0 and not world.copies:
                with suppress(PosixError):  # the directory is scratch
                    world.take()
        world.check_nothing_is_left()
        world.check_other_node()
    return world
