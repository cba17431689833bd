"""What the headers of fragments bring back: chunks, their pools, and which target had which place.

Each stored fragment says its place, the number of fragments, the length of the chunk, and the hashes of all fragments
(chunkserver/store/record.py). So any k of the k + m describe their chunk. Missing fragments are rebuilt as usual, and
compared with their hashes. Fragments that an old release stored without this look like chunks of which no two copies
agree, and are left out.

For each place, a group gets the target that holds most of its fragments. A target whose place went to another one is
outgoing. A place without fragments goes to a target outside of the group, or to one that does not exist and is out:
then the leader finds another one.
"""

from collections import Counter, defaultdict
from collections.abc import Mapping
from dataclasses import dataclass
from typing import NamedTuple

import msgspec

from shoalfs.base.fragments import Fragment
from shoalfs.base.ids import ChunkId, InodeId, PgId, PoolId, TargetId, chunk_pg
from shoalfs.mds.backup.restore import SKIPPED_EPOCHS
from shoalfs.mds.cluster.pools import usual_min_ack
from shoalfs.mds.messages import Extent, PlacementGroup, Pool


class FragmentLine(msgspec.Struct, frozen=True):
    """A fragment's description in a file of headers."""

    place: int
    data: int
    parity: int
    chunk_bytes: int
    hashes: str

    def parsed(self, payload_bytes: int, payload_hash: str) -> Fragment:
        """Return the fragment that the line describes. Raises ValueError if the description is invalid."""
        fragment = Fragment(self.place, self.data, self.parity, self.chunk_bytes, bytes.fromhex(self.hashes))
        if not fragment.fits(payload_bytes) or fragment.hash.hex() != payload_hash:
            raise ValueError("this is no fragment of a chunk")
        return fragment


class StoredFragment(NamedTuple):
    """A fragment as one target has it; ``target`` is that target's number."""

    target: int
    ino: int
    offset_bytes: int
    fragment: Fragment

    @property
    def chunk(self) -> tuple[int, int, int, int, int, bytes]:
        """What all fragments of a chunk have in common."""
        of = self.fragment
        return self.ino, self.offset_bytes, of.data, of.parity, of.chunk_bytes, of.hashes


FragmentsByChunk = dict[ChunkId, list[StoredFragment]]


@dataclass(frozen=True, slots=True)
class Fragmented:
    """The erasure-coded pools, groups and extents that were found in the headers of fragments.

    ``absent`` counts the targets in the groups that do not exist; their numbers follow the last existing one.
    ``left_out`` counts the chunks that cannot be read.
    """

    pools: tuple[Pool, ...]
    groups: tuple[PlacementGroup, ...]
    extents: tuple[tuple[InodeId, Extent], ...]
    absent: int
    left_out: int


def of(pieces: FragmentsByChunk, targets: int, last_pool: PoolId) -> Fragmented:
    """Work out the pools and groups of the fragments that were found.

    There are ``targets`` targets, numbered from 1; the pools' numbers follow ``last_pool``.
    """
    whole = {chunk: agreed for chunk, said in pieces.items() if (agreed := _agreed(said))}
    widths = _shapes(whole)
    numbers = {shape: PoolId(last_pool + at) for at, shape in enumerate(sorted(set(widths.values())), 1)}
    held: dict[PgId, Counter[tuple[int, int]]] = defaultdict(Counter)
    extents: list[tuple[InodeId, Extent]] = []
    for chunk, agreed in whole.items():
        of_chunk = agreed[0].fragment
        if (of_chunk.data, of_chunk.parity) != widths[chunk_pg(chunk)]:
            continue
        held[chunk_pg(chunk)].update((piece.target, piece.fragment.place) for piece in agreed)
        extents.append((InodeId(agreed[0].ino), _extent(chunk, agreed[0])))
    groups: list[PlacementGroup] = []
    absent = 0
    for group, counts in sorted(held.items()):
        data, parity = widths[group]
        made = _group(group, numbers[data, parity], data + parity, counts, targets)
        absent = max(absent, max(made.targets) - targets)
        groups.append(made)
    pools = tuple(
        Pool(number, f"fragments-{data}-{parity}", data + parity, usual_min_ack(data + parity, data), data)
        for (data, parity), number in numbers.items()
    )
    return Fragmented(pools, tuple(groups), tuple(extents), absent, len(pieces) - len(extents))


def _agreed(said: list[StoredFragment]) -> list[StoredFragment]:
    """The fragments with the most frequent description; none if that is a draw, or if they are too few to read the
    chunk."""
    ranked = Counter(piece.chunk for piece in said).most_common(2)
    if len(ranked) > 1 and ranked[0][1] == ranked[1][1]:
        return []
    agreed = [piece for piece in said if piece.chunk == ranked[0][0]]
    return agreed if len({piece.fragment.place for piece in agreed}) >= agreed[0].fragment.data else []


def _shapes(whole: Mapping[ChunkId, list[StoredFragment]]) -> dict[PgId, tuple[int, int]]:
    """k and m of each group: those of most of its chunks."""
    counts: dict[PgId, Counter[tuple[int, int]]] = defaultdict(Counter)
    for chunk, agreed in whole.items():
        counts[chunk_pg(chunk)][agreed[0].fragment.data, agreed[0].fragment.parity] += 1
    return {group: counted.most_common(1)[0][0] for group, counted in counts.items()}


def _extent(chunk: ChunkId, piece: StoredFragment) -> Extent:
    fragment = piece.fragment
    size_bytes = fragment.chunk_bytes
    return Extent(piece.offset_bytes, size_bytes, chunk, 0, size_bytes, fragment.chunk_hash, fragment.hashes)


def _group(number: PgId, pool: PoolId, width: int, counts: Counter[tuple[int, int]], targets: int) -> PlacementGroup:
    members: dict[int, int] = {}  # by place
    leaving: dict[int, int] = {}  # target -> its place
    for (target, place), _ in sorted(counts.items(), key=lambda item: (-item[1], item[0])):
        if target in members.values() or target in leaving:
            continue
        if place not in members:
            members[place] = target
        else:
            leaving[target] = place
    free = (target for target in range(1, targets + width + 1) if target not in members.values())
    for place in range(width):
        if place not in members:
            members[place] = next(target for target in free if target not in leaving)
    return PlacementGroup(
        number,
        pool,
        tuple(TargetId(members[place]) for place in range(width)),
        tuple(map(TargetId, leaving)),
        SKIPPED_EPOCHS,
        tuple(leaving.values()),
    )
