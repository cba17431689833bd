"""Finds what is wrong with a filesystem, from its metadata and the replies of chunkservers. Pure.

The command `shoal fsck` sends the requests, page by page, and passes the replies in.

The filesystem is in use meanwhile. The main rule: a chunk counts as wrong only if the metadata still link to it after
the chunkserver's reply; one that was deleted in between is no finding.
"""

import enum
from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Final, NamedTuple

from shoalfs.base.errors import ChunkMissing
from shoalfs.base.fragments import fragment_bytes, fragment_hash
from shoalfs.base.ids import ChunkId, InodeId, PgId, TargetId, chunk_pg
from shoalfs.chunkserver.client.bucket_messages import BucketSurveyed
from shoalfs.chunkserver.client.messages import ListedChunk, VerifiedChunk
from shoalfs.mds import messages as mds

NO_INODE: Final = InodeId(0)


class Kind(enum.StrEnum):
    """The kinds of findings besides those of the metadata service. These words are stable."""

    CONFLICTING_EXTENTS = "conflicting-extents"
    NO_GROUP = "no-such-group"
    LOST_CHUNK = "lost-chunk"
    MISSING_REPLICA = "missing-replica"
    DAMAGED_REPLICA = "damaged-replica"
    WRONG_REPLICA = "wrong-replica"
    UNREACHABLE_TARGET = "unreachable-target"
    UNKNOWN_CHUNK = "unknown-chunk"
    ORPHAN_OBJECT = "orphan-object"


_REMEDY: Final[dict[str, str]] = {
    Kind.CONFLICTING_EXTENTS: "restore the file from a copy, and report this",
    Kind.NO_GROUP: "restore the file from a copy, and report this",
    Kind.LOST_CHUNK: "restore the file from a copy",
    Kind.MISSING_REPLICA: "wait for its re-replication: see `shoal status`",
    Kind.DAMAGED_REPLICA: "replace it with `shoal fsck repair --deep --apply`, and check the disk",
    Kind.WRONG_REPLICA: "wait until a good copy replaces it (see `shoal status`), and report this",
    Kind.UNREACHABLE_TARGET: "start its chunkserver and check again",
    Kind.UNKNOWN_CHUNK: "nothing is lost: it only takes space; report this",
    Kind.ORPHAN_OBJECT: "`shoal gc now` deletes it; delete a damaged one by hand if no chunk is lost",
}
_REMEDY_OF_METADATA: Final = "see what `shoal fsck repair` would do, and report this"


@dataclass(frozen=True, slots=True)
class Finding:
    """One thing that is wrong. ``ino`` 0: it belongs to no file."""

    kind: str
    text: str
    ino: InodeId = NO_INODE
    chunk: ChunkId | None = None
    target: TargetId | None = None
    path: str = ""
    row: mds.Finding | None = None  # the finding of the metadata service

    @property
    def remedy(self) -> str:
        return _REMEDY.get(self.kind, _REMEDY_OF_METADATA)

    def line(self) -> str:
        """ "kind: where: what: what to do"."""
        where = self.path or (f"inode {self.ino}" if self.ino else f"target {self.target}")
        return f"{self.kind}: {where}: {self.text}: {self.remedy}"

    def as_json(self) -> dict[str, object]:
        return {
            "kind": self.kind,
            "ino": self.ino or None,
            "path": self.path or None,
            "chunk": None if self.chunk is None else f"{self.chunk:016x}",
            "target": self.target,
            "text": self.text,
            "remedy": self.remedy,
        }


class ExpectedChunk(NamedTuple):
    """What the metadata say about a chunk."""

    ino: InodeId
    chunk_bytes: int
    chunk_hash: bytes
    fragments: bytes = b""

    def of(self, place: int | None, data: int) -> tuple[int, bytes]:
        """Length and hash of what a target stores: the whole chunk, or the fragment at ``place``. ``data``: how many
        fragments a read needs."""
        if place is None or not self.fragments:
            return self.chunk_bytes, self.chunk_hash
        return fragment_bytes(self.chunk_bytes, data), fragment_hash(self.fragments, place)


class Replica(NamedTuple):
    target: TargetId
    chunk: ChunkId


def of_namespace(findings: Iterable[mds.Finding]) -> list[Finding]:
    """The findings of the metadata service."""
    return [Finding(found.kind, found.text, found.ino, row=found) for found in findings]


def expected_chunks(
    extents: Iterable[tuple[InodeId, mds.Extent]],
) -> tuple[dict[ChunkId, ExpectedChunk], list[Finding]]:
    """The chunks that ``extents`` name. Contradicting extents of one chunk are findings."""
    expected: dict[ChunkId, ExpectedChunk] = {}
    findings = []
    for ino, extent in extents:
        wanted = ExpectedChunk(ino, extent.chunk_bytes, extent.chunk_hash, extent.fragments)
        first = expected.setdefault(extent.chunk, wanted)
        if first[1:] != wanted[1:]:
            text = f"chunk {extent.chunk:016x} has a different length or hash in inode {first.ino}"
            findings.append(Finding(Kind.CONFLICTING_EXTENTS, text, ino, extent.chunk))
    return expected, findings


def holders(map_: mds.ClusterMap) -> dict[PgId, tuple[TargetId, ...]]:
    """The targets that store the chunks of each group, the members first. A member that is out does not count. An
    outgoing member does until the move is complete."""
    out = {target.id for target in map_.targets if target.state is mds.TargetState.OUT}
    return {
        group.id: (*(t for t in group.targets if t not in out), *(t for t in group.leaving if t not in out))
        for group in map_.groups
    }


def leaving(map_: mds.ClusterMap) -> dict[PgId, frozenset[TargetId]]:
    """The outgoing members of each group: they need not have every chunk, although some may be only there."""
    return {group.id: frozenset(group.leaving) for group in map_.groups if group.leaving}


class Fragments(NamedTuple):
    """The layout of a group with fragments: how many a read needs, and the place of each target."""

    data: int
    places: dict[TargetId, int]


def fragmented(map_: mds.ClusterMap) -> dict[PgId, Fragments]:
    """The groups of erasure-coded pools."""
    data = {pool.id: pool.data for pool in map_.pools}
    return {
        group.id: Fragments(data[group.pool], {target: group.place(target) for target in group.holders})
        for group in map_.groups
        if data.get(group.pool, 1) > 1
    }


def replicas(
    expected: Mapping[ChunkId, ExpectedChunk], groups: Mapping[PgId, Sequence[TargetId]]
) -> tuple[dict[TargetId, list[ChunkId]], list[Finding]]:
    """The chunks for which each target has to be asked. A chunk whose group has no targets is a finding."""
    by_target: dict[TargetId, list[ChunkId]] = defaultdict(list)
    findings = []
    for chunk, wanted in expected.items():
        targets = groups.get(chunk_pg(chunk), ())
        for target in targets:
            by_target[target].append(chunk)
        if not targets:
            text = f"chunk {chunk:016x} belongs to group {chunk_pg(chunk)}, which has no target"
            findings.append(Finding(Kind.NO_GROUP, text, wanted.ino, chunk))
    return dict(by_target), findings


def fault(wanted: ExpectedChunk, answer: VerifiedChunk, place: int | None = None, data: int = 1) -> Kind | None:
    """What is wrong with a replica, or with the fragment at ``place``; None if nothing is."""
    if answer.code == ChunkMissing.code:
        return Kind.MISSING_REPLICA
    if answer.code:
        return Kind.DAMAGED_REPLICA
    if (answer.chunk_bytes, answer.chunk_hash) != wanted.of(place, data):
        return Kind.WRONG_REPLICA
    return None


def suspects(
    expected: Mapping[ChunkId, ExpectedChunk],
    answers: Mapping[Replica, VerifiedChunk],
    fragmented: Mapping[PgId, Fragments] | None = None,
) -> list[ChunkId]:
    """Chunks with a bad replica. The metadata have to be asked whether they still link to them."""
    known = fragmented or {}
    bad = {
        replica.chunk for replica, answer in answers.items() if _fault(expected[replica.chunk], replica, answer, known)
    }
    return sorted(bad)


def _fault(
    wanted: ExpectedChunk, replica: Replica, answer: VerifiedChunk, fragmented: Mapping[PgId, Fragments]
) -> Kind | None:
    group = fragmented.get(chunk_pg(replica.chunk))
    return fault(wanted, answer) if group is None else fault(wanted, answer, group.places[replica.target], group.data)


def judge(
    expected: Mapping[ChunkId, ExpectedChunk],
    groups: Mapping[PgId, Sequence[TargetId]],
    answers: Mapping[Replica, VerifiedChunk],
    linked: Collection[ChunkId],
    leaving: Mapping[PgId, Collection[TargetId]] | None = None,
    fragmented: Mapping[PgId, Fragments] | None = None,
) -> list[Finding]:
    """Findings about the chunks in ``linked``, which are the suspects that are still in use.

    A replica without a reply is on a target that could not be asked: it is neither good nor bad. A chunk is lost only
    if every replica was asked and none is good, or, with fragments, if too few are good or were not asked. A missing or
    bad replica on a target in ``leaving`` is no finding of its own, nor is one that has yet to move from there.
    """
    findings = []
    for chunk in linked:
        wanted, targets = expected[chunk], groups[chunk_pg(chunk)]
        asked = [Replica(target, chunk) for target in targets if Replica(target, chunk) in answers]
        faults = {r.target: found for r in asked if (found := _fault(wanted, r, answers[r], fragmented or {}))}
        group = (fragmented or {}).get(chunk_pg(chunk))
        left = {target if group is None else group.places[target] for target in targets if target not in faults}
        if len(left) < (1 if group is None else group.data):
            what = "no good copy" if group is None else f"only {len(left)} of the {group.data} required fragments"
            text = f"{what} of chunk {chunk:016x}: " + ", ".join(
                f"{_short(found)} on target {target}" for target, found in faults.items()
            )
            findings.append(Finding(Kind.LOST_CHUNK, text, wanted.ino, chunk))
            continue
        outgoing = (leaving or {}).get(chunk_pg(chunk), ())
        missing = [t for t, found in faults.items() if found is Kind.MISSING_REPLICA and t not in outgoing]
        sources = [r.target for r in asked if r.target in outgoing and r.target not in faults]
        awaited = _awaited(missing, sources, group)
        for target, found in faults.items():
            if target in outgoing or target in awaited:
                continue
            text = f"chunk {chunk:016x} is {_short(found)} on target {target}"
            findings.append(Finding(found, text, wanted.ino, chunk, target))
    return findings


def _awaited(missing: list[TargetId], sources: list[TargetId], group: Fragments | None) -> list[TargetId]:
    """Return the members without a chunk for which an outgoing member among ``sources`` still has it.

    The map does not say which members are new, so if more copies are missing than are moving, none counts as moving.
    """
    if group is None:
        return missing if len(missing) <= len(sources) else []
    return [target for target in missing if group.places[target] in map(group.places.get, sources)]


def for_each_file(findings: Sequence[Finding], extents: Iterable[tuple[InodeId, mds.Extent]]) -> list[Finding]:
    """Clones and versions of a data set share chunks, and a lost one is a finding for each of those files."""
    lost = {found.chunk: found for found in findings if found.kind in (Kind.LOST_CHUNK, Kind.NO_GROUP)}
    users = dict.fromkeys((ino, lost[extent.chunk]) for ino, extent in extents if extent.chunk in lost)
    return [*findings, *(replace(found, ino=ino) for ino, found in users if ino != found.ino)]


def unreachable(target: mds.Target, why: str) -> Finding:
    """A target that could not be asked. It is reported once, however many chunks it has."""
    text = f"target {target.id} on {target.node} could not be checked ({why})"
    return Finding(Kind.UNREACHABLE_TARGET, text, target=target.id)


def unknown_chunks(
    target: TargetId, listed: Sequence[ListedChunk], classes: Sequence[int], *, now_ns: int, grace_ms: int
) -> tuple[list[Finding], int]:
    """Chunks on ``target`` that no client can ever use: findings if they are older than the grace period, otherwise
    only their number.

    ``classes`` are the metadata's replies in the order of ``listed``. A young chunk of this kind is no fault: the
    client that stored it ended before its commit.
    """
    findings, young = [], 0
    for chunk, known in zip(listed, classes, strict=True):
        if known != mds.ChunkClass.UNKNOWN:
            continue
        age_s = (now_ns - chunk.stored_ns) // 1_000_000_000
        if age_s * 1000 < grace_ms:
            young += 1
            continue
        text = (
            f"chunk {chunk.chunk:016x} of {chunk.chunk_bytes} bytes on target {target} belongs to no file, "
            f"{age_s} s old"
        )
        findings.append(Finding(Kind.UNKNOWN_CHUNK, text, chunk=chunk.chunk, target=target))
    return findings, young


def orphan_objects(target: TargetId, bucket: BucketSurveyed, grace_ms: int) -> list[Finding]:
    """Objects that the target's index does not know. A young one is no fault: an upload was broken off."""
    return [
        Finding(
            Kind.ORPHAN_OBJECT,
            f"{bucket.url}/{orphan.name} of {orphan.size_bytes} bytes is in no index"
            + (f", and damaged ({orphan.damage})" if orphan.damage else ""),
            target=target,
        )
        for orphan in bucket.orphans
        if orphan.damage or orphan.known_s * 1000 >= grace_ms
    ]


def with_paths(findings: Iterable[Finding], paths: Mapping[InodeId, str]) -> list[Finding]:
    """The findings with the paths of their inodes."""
    return [replace(found, path=paths.get(found.ino, "")) for found in findings]


def _short(kind: Kind) -> str:
    return kind.partition("-")[0]
