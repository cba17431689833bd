"""The differences of mirrors' snapshots are compared with those of full copies, while the tree goes on changing."""

from contextlib import suppress

from msgspec.structs import replace

from harness.in_process.metadata import ROOT, bounded
from harness.in_process.snapshot_differences import differences
from shoalfs.base.errors import PosixError
from shoalfs.base.ids import ROOT_INODE
from shoalfs.base.limits import MIB
from shoalfs.mds import messages as m
from shoalfs.mds.model import scratch
from sim.snapshots.snapshot_world import World, copy_of, places_of, require


def inodes_in(copy, found=None, name=m.Name(0, b"")):  # noqa: B008 - frozen
    """For each inode its copy and its names."""
    found = {} if found is None else found
    ino = copy["inode"].ino
    found.setdefault(ino, (copy, set()))[1].add(name)
    for _, entry, child in copy.get("entries", ()):
        inodes_in(child, found, m.Name(ino, (name.path + b"/" + entry).removeprefix(b"/")))
    return found


def places(names):
    return {(one.parent, one.name) for one in names}


def bytes_of(copy, origins):
    found = places_of(copy["extents"]) | dict(enumerate(copy["inline"]))
    return [origins.get(place := found.get(at, 0), place) for at in range(copy["inode"].size_bytes)]


def check_item(item, old, new, origins):
    for inode, names, (copy, all_names) in ((item.old, item.old_names, old), (item.new, item.new_names, new)):
        require(len(names) == len(all_names) and set(names) == all_names, f"wrong names: {item}")
        require((inode and inode.version) == (copy and copy["inode"].version), f"wrong record: {item}")
    old, new = old[0], new[0]
    require(item.has_other_xattrs == ((old or {}).get("xattrs", {}) != (new or {}).get("xattrs", {})), "wrong xattrs")
    if item.new is not None and item.new.is_file:
        before, after = bytes_of(old, origins) if old else [], bytes_of(new, origins)
        differing = {at for at, one in enumerate(after) if before[at : at + 1] != [one]}
        reported = [at for first, end in item.ranges for at in range(first, end)]
        require(differing <= set(reported) <= set(range(len(after))), f"wrong ranges: {item}")
        require(reported == sorted(set(reported)), f"ranges overlap: {item}")
        require(before[: item.unchanged_bytes] == after[: item.unchanged_bytes], f"wrong prefix: {item}")


class MirrorWorld(World):
    def __init__(self, seed):
        super().__init__(seed)
        self.mirrored = self.mkdir(b"b").ino
        self.items = 0
        self.origins = {}  # for each place in a merged chunk, the one to which its byte was first written
        self._is_comparing = False

    def do(self, request, **options):
        if isinstance(request, m.MergeExtents):
            before = places_of(request.pieces)
            for at, place in places_of([request.extent]).items():
                self.origins[place] = self.origins.get(before[at], before[at])
        return super().do(request, **options)

    def move(self):
        """Whole trees enter and leave the mirrored directory."""
        target = self.random.choice((ROOT_INODE, self.mirrored)), self.new_name()[1]
        self.do(m.Rename(ROOT, *self.old_name(), *target))

    def make_cache(self):
        if (directory := self.directory()) not in (ROOT_INODE, self.mirrored):
            self.do(m.SetScratch(directory, True, MIB), session=0)

    def take_for_mirror(self):
        root = self.random.choice((self.mirrored, self.mirrored, self.mirrored, ROOT_INODE, self.directory()))
        request = m.CreateSnapshot(f"s{next(self._names)}", root, b"/", mirror="m")
        made = self.do(request, session=0)
        with self.store.read() as txn:
            copy = copy_of(txn, root, lambda inode: scratch.cache_bytes(txn, inode.ino))
        self.copies[self.do(m.ConfirmSnapshot(made.generation), session=0)] = copy

    def take_for_user(self):
        """All nodes must charge it with the same."""
        self.do(m.SetQuota(m.Account(m.AccountKind.DIRECTORY, self.directory()), m.Limits(1 << 30)), session=0)
        made = self.do(m.CreateSnapshot(f"s{next(self._names)}", self.directory(), b"/", owner=0), session=0)
        self.copies[self.do(m.ConfirmSnapshot(made.generation), session=0)] = self.read(copy_of, made.root)

    def remove(self):
        if not self._is_comparing:
            super().remove()

    def step(self):
        works = (self.operate, self.move, self.make_cache, self.take_for_mirror, self.take_for_user, self.remove)
        with suppress(PosixError):
            self.random.choices(works, (100, 6, 1, 5, 1, 5))[0]()

    def compare_two(self):
        if not (mirrored := [one for one in self.copies if one.mirror]):
            return
        new = self.random.choice(mirrored)
        earlier = [one for one in mirrored if one.root == new.root and one.generation < new.generation]
        old = self.random.choice([None, *earlier, *earlier, *earlier])
        before, after = inodes_in(self.copies[old]) if old else {}, inodes_in(self.copies[new])
        self._is_comparing = True
        items = differences(self, old, new, between=self.step)
        self._is_comparing = False

        def state(found):
            return found and (replace(found[0]["inode"], watched_ns=0), places(found[1]))

        expected = sorted(ino for ino in before | after if state(before.get(ino)) != state(after.get(ino)))
        require(sorted((one.new or one.old).ino for one in items) == expected, "wrong inodes differ")
        for item in items:
            ino = (item.new or item.old).ino
            check_item(item, before.get(ino, (None, set())), after.get(ino, (None, set())), self.origins)
        self.items += len(items)


def run(seed, operations=400):
    world = MirrorWorld(seed)
    with bounded(rows_max=world.random.choice((2, 3, 100))):
        for number in range(operations):
            world.step()
            if number % 20 == 19:
                world.compare_two()
        world.compare()
        for snapshot in world.copies:
            world.do(m.RemoveSnapshot(snapshot.generation), session=0)
            world.removed.append(snapshot.generation)
        world.copies.clear()
        world.check_nothing_is_left()
        world.check_other_node()
    return world
