"""`shoal fsck`: checks the namespace, that every extent has its chunks, and that every chunk has its file.

This module sends the requests; :mod:`shoalfs.cli.reports.fsck_findings` decides what the replies mean. It holds one
page of the namespace and one page of a target's chunks at a time.
"""

import errno
import os
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from itertools import batched, count
from typing import Annotated, Any, Final

import msgspec
import trio
import typer

from shoalfs.base.errors import PosixError, ShoalError, UserError
from shoalfs.base.ids import ChunkId, InodeId, TargetId, chunk_pg
from shoalfs.base.limits import (
    CHUNK_LIST_MAX,
    FILE_SIZE_BYTES_MAX,
    GARBAGE_GRACE_MS_DEFAULT,
    INSPECTION_LEASE_MS,
    PATHS_MAX,
    REQUEST_TIMEOUT_MS_MAX,
)
from shoalfs.base.method import Method
from shoalfs.chunkserver.client.bucket_messages import SURVEY_BUCKET, BucketSurveyed, SurveyBucket
from shoalfs.chunkserver.client.messages import LIST, VERIFY, ListChunks, VerifiedChunk, VerifyChunks
from shoalfs.cli.filesystems import safeguards
from shoalfs.cli.options import ClusterOptions, seconds_option
from shoalfs.cli.output import Format, OutputOption, print_json, print_line
from shoalfs.cli.readable import size
from shoalfs.cli.reports import fsck_findings as judging
from shoalfs.cli.reports.fsck_findings import (
    Finding,
    Replica,
    fragmented,
    holders,
    leaving,
    orphan_objects,
    unknown_chunks,
    unreachable,
    with_paths,
)
from shoalfs.host.connection import Operator, Reach, call
from shoalfs.host.operator_calls import ask_status
from shoalfs.mds.messages import (
    CLASSIFY_CHUNKS,
    FIND_PATHS,
    GET_EXTENTS,
    GET_MAP,
    OBJECT_STORE,
    OPEN_CHECK,
    READ_CHECK,
    READ_PATHS,
    ChunkClass,
    ClassifyChunks,
    ClusterMap,
    FindPaths,
    GetExtents,
    GetMap,
    NamespaceChecked,
    OpenCheck,
    ReadInspection,
    Target,
    TargetState,
)
from shoalfs.process import advice
from shoalfs.process.progress import Meter

FINDINGS_MAX: Final = 10_000  # kept and shown; further ones are only counted
ATTEMPT_MS: Final = 60_000  # a page takes a second; a directory of millions of entries is one step
_TIMES_MAX: Final = 3
_CLASSIFIED_TOGETHER: Final = 1_000  # the leader does nothing else meanwhile
_DEEP_CHUNKS: Final = 32  # per request when all bytes are read: 2 GiB at the largest chunks, within the time limit


@dataclass
class Report:
    """What was checked, and what was found."""

    inodes: int = 0
    extents: int = 0
    replicas: int = 0
    chunks_listed: int = 0
    young_unknown_chunks: int = 0
    findings: list[Finding] = field(default_factory=list)
    findings_left_out: int = 0
    buckets: list[BucketSurveyed] = field(default_factory=list)

    def add(self, findings: Sequence[Finding]) -> None:
        room = FINDINGS_MAX - len(self.findings)
        self.findings += findings[:room]
        self.findings_left_out += max(0, len(findings) - room)

    def as_json(self) -> dict[str, Any]:
        return {
            "clean": not self.findings,
            "inodes": self.inodes,
            "extents": self.extents,
            "replicas": self.replicas,
            "chunks_listed": self.chunks_listed,
            "young_unknown_chunks": self.young_unknown_chunks,
            "findings": [found.as_json() for found in self.findings],
            "findings_left_out": self.findings_left_out,
            "buckets": [
                {"url": one.url, "objects": one.objects, "stored_bytes": one.stored_bytes, "orphans": len(one.orphans)}
                for one in self.buckets
            ],
        }


_PLACES: Final = ("mds", "config", "state", "filesystem")

app = typer.Typer(rich_markup_mode=None)


@app.callback(invoke_without_command=True)
def fsck(
    context: typer.Context,
    cluster: ClusterOptions,
    deep: Annotated[bool, typer.Option("--deep", help="Also read all data and verify its checksums.")] = False,
    grace_s: Annotated[
        float,
        seconds_option("--grace", 0, 1e12, "Seconds before an unreferenced chunk is reported."),
    ] = GARBAGE_GRACE_MS_DEFAULT // 1000,
    output: OutputOption = Format.TABLE,
) -> None:
    """Check the filesystem while it is in use; all of them, unless --filesystem names one. Exit code 0 if it is clean,
    1 if anything was found."""
    if context.invoked_subcommand is not None:
        if any(context.get_parameter_source(name).name == "COMMANDLINE" for name in _PLACES):  # type: ignore[union-attr]
            raise UserError(f"fsck: options before `{context.invoked_subcommand}` are not for it: put them behind it")
        return
    reports: dict[str, Report] = {}

    def check_one(reach: Reach, name: str) -> None:
        report = reports[name] = call(reach, partial(check, deep=deep, grace_ms=round(grace_s * 1000)))
        if output is not Format.JSON:
            lines = [found.line() for found in report.findings]
            for one in report.buckets:
                lines.append(f"{one.url}: {one.objects} objects, {size(one.stored_bytes)}, {len(one.orphans)} orphans")
            for line in (*lines, _summary(report)):
                print_line(line if safeguards.is_narrowed(cluster) else safeguards.prefix(name) + line)

    safeguards.for_each(cluster, check_one)
    if output is Format.JSON:
        print_json(as_json(reports))
    if any(report.findings for report in reports.values()):
        raise typer.Exit(1)


def as_json(reports: Mapping[str, Report]) -> dict[str, Any]:
    """The first report. Of several, ``clean`` is for all, and each is under ``filesystems``."""
    each = {name: report.as_json() for name, report in reports.items()}
    for name, found in ((name, found) for name, report in each.items() for found in report["findings"]):
        found["remedy"] = advice.qualified(found["remedy"], name)
    rows = [{"name": name} | report for name, report in each.items()]
    several = {"clean": all(row["clean"] for row in rows), "filesystems": rows} if len(rows) > 1 else {}
    return next(iter(each.values())) | several


async def check(operator: Operator, *, deep: bool, grace_ms: int) -> Report:
    """Check everything. Raises ShoalError if the metadata service cannot be reached, UserError if the check is
    interrupted too often."""
    return await restarting(partial(_check, operator, deep=deep, grace_ms=grace_ms))


async def restarting[R](read: Callable[[], Awaitable[R]]) -> R:
    """The result of ``read``. It is called again if the leader has changed (ESTALE), at most _TIMES_MAX times in all;
    then this raises UserError."""
    for _ in range(_TIMES_MAX):
        try:
            return await read()
        except PosixError as error:
            if error.errno != errno.ESTALE:
                raise
    raise UserError(
        f"the check was interrupted {_TIMES_MAX} times by a change of metadata leader: run `shoal status`, then "
        "check again"
    )


async def _check(operator: Operator, *, deep: bool, grace_ms: int) -> Report:
    report = Report()
    status = await ask_status(operator)
    map_ = (await operator.leader.call(GET_MAP, GetMap())).body
    targets = _Targets(operator, map_, report)
    with Meter("checking files (1 of 2)", "inodes", status.inodes) as meter:
        number = await open_check(operator)
        async with _kept(operator, number):
            async for page in read_check(operator, number):
                await _check_page(operator, targets, page, report, deep=deep)
                for ino, offset_bytes in page.unlisted:
                    async for more in _extents(operator, ino, offset_bytes):
                        await _check_page(operator, targets, more, report, deep=deep)
                        meter.advance(0)
                meter.advance(page.inodes)
    with Meter("checking targets (2 of 2)", "chunks", sum(usage.chunks for usage in status.usage)) as meter:
        for target in map_.targets:
            await _check_target(operator, targets, target, report, grace_ms, meter)
            await _check_bucket(targets, target, report, grace_ms)
    wanted = {found.ino for found in report.findings if found.ino}
    if wanted:
        report.findings = with_paths(report.findings, await _find_paths(operator, wanted))
    return report


class _Targets:
    """The chunkservers' targets. One that does not respond is reported once and not asked again."""

    def __init__(self, operator: Operator, map_: ClusterMap, report: Report) -> None:
        self._operator = operator
        self._lost: set[TargetId] = set()
        self._report = report
        self._use(map_)

    def _use(self, map_: ClusterMap) -> None:
        self.groups = holders(map_)
        self.leaving = leaving(map_)
        self.fragmented = fragmented(map_)
        self._by_id = {target.id: target for target in map_.targets if target.state is not TargetState.OUT}
        self._epoch = map_.epoch

    async def refresh(self) -> None:
        """Fetch the map again if it has changed. Groups move while a check runs."""
        leader = self._operator.leader
        if (await leader.call(GET_MAP, GetMap(wants_groups=False))).body.epoch != self._epoch:
            self._use((await leader.call(GET_MAP, GetMap())).body)

    async def ask[Q: msgspec.Struct, A: msgspec.Struct](
        self, target: TargetId, method: Method[Q, A], request: Q
    ) -> A | None:
        """The reply, or None if the target does not respond or has left the cluster."""
        if target in self._lost or target not in self._by_id:
            return None
        network, address = self._operator.network, self._by_id[target].address
        try:
            return (await network.call(address, method, request, timeout_ms=REQUEST_TIMEOUT_MS_MAX)).body
        except ShoalError as error:
            with suppress(ShoalError):  # the target is reported then
                await self.refresh()
            if target not in self._lost and target in self._by_id:
                self._lost.add(target)
                self._report.add([unreachable(self._by_id[target], str(error))])
            return None


async def open_check(operator: Operator) -> int:
    """Make the metadata service check the namespace as it is now. Returns the number of the check for
    :func:`read_check`."""
    return (await operator.leader.call(OPEN_CHECK, OpenCheck(), ATTEMPT_MS)).body.number


async def read_check(operator: Operator, number: int) -> AsyncIterator[NamespaceChecked]:
    """The pages of a check, computed when they are requested. Raises ESTALE if the check no longer exists: after a
    change of leader, or after INSPECTION_LEASE_MS without a request."""
    for at in count(1):
        page = (await operator.leader.call(READ_CHECK, ReadInspection(number, at), ATTEMPT_MS)).body
        yield page
        if page.done:
            return


@asynccontextmanager
async def _kept(operator: Operator, number: int) -> AsyncIterator[None]:
    """Keeps the check alive within the block, however long the chunks of a page take."""

    async def keep() -> None:
        while True:
            await trio.sleep(INSPECTION_LEASE_MS / 4000)
            with suppress(ShoalError):  # the reader of the pages gets the error
                await operator.leader.call(READ_CHECK, ReadInspection(number, 0))

    failure: ShoalError | None = None
    async with trio.open_nursery() as nursery:
        nursery.start_soon(keep)
        try:
            yield
        except ShoalError as error:  # raised below as itself, not in a group
            failure = error
        nursery.cancel_scope.cancel()
    if failure is not None:
        raise failure


async def _extents(operator: Operator, ino: InodeId, offset_bytes: int) -> AsyncIterator[NamespaceChecked]:
    """The extents of one large file from an offset on, as pages; none if the file is removed meanwhile."""
    while True:
        try:
            found = (await operator.leader.call(GET_EXTENTS, GetExtents(ino, offset_bytes, FILE_SIZE_BYTES_MAX))).body
        except PosixError:
            return
        yield NamespaceChecked(False, 0, (), tuple((ino, extent) for extent in found.extents if not extent.is_inline))
        if found.eof:
            return
        offset_bytes = found.extents[-1].end_bytes


async def _check_page(
    operator: Operator, targets: _Targets, page: NamespaceChecked, report: Report, *, deep: bool
) -> None:
    """Check one page of inodes: the findings of the namespace, and every replica of its chunks."""
    expected, conflicts = judging.expected_chunks(page.extents)
    report.add([*judging.of_namespace(page.findings), *conflicts])
    for tries_left in reversed(range(_TIMES_MAX)):
        groups = targets.groups
        findings, asked = await _check_chunks(operator, targets, expected, deep=deep)
        if findings:
            await targets.refresh()
        # The chunks of a group that has moved meanwhile were looked for in the wrong place.
        expected = {
            chunk: wanted
            for chunk, wanted in expected.items()
            if tries_left and groups.get(chunk_pg(chunk)) != targets.groups.get(chunk_pg(chunk))
        }
        report.add(judging.for_each_file([found for found in findings if found.chunk not in expected], page.extents))
        report.replicas += sum(replica.chunk not in expected for replica in asked)
        if not expected:
            break
    report.inodes += page.inodes
    report.extents += len(page.extents)


async def _check_chunks(
    operator: Operator, targets: _Targets, expected: dict[ChunkId, judging.ExpectedChunk], *, deep: bool
) -> tuple[list[Finding], list[Replica]]:
    """The findings by one version of the map, and the replicas whose targets replied."""
    groups, outgoing, fragments = targets.groups, targets.leaving, targets.fragmented
    by_target, homeless = judging.replicas(expected, groups)
    answers: dict[Replica, VerifiedChunk] = {}
    async with trio.open_nursery() as nursery:
        for target, chunks in by_target.items():
            nursery.start_soon(partial(_verify, targets, target, chunks, answers, deep=deep))
    suspects = judging.suspects(expected, answers, fragments)
    classes = await _classify(operator, suspects)
    linked = [chunk for chunk, known in zip(suspects, classes, strict=True) if known == ChunkClass.LINKED]
    return [*homeless, *judging.judge(expected, groups, answers, linked, outgoing, fragments)], [*answers]


async def _verify(
    targets: _Targets,
    target: TargetId,
    chunks: Sequence[ChunkId],
    answers: dict[Replica, VerifiedChunk],
    *,
    deep: bool,
) -> None:
    for batch in _batches(chunks, _DEEP_CHUNKS if deep else CHUNK_LIST_MAX):
        reply = await targets.ask(target, VERIFY, VerifyChunks(target, tuple(batch), deep))
        if reply is None:
            return
        for chunk, answer in zip(batch, reply.chunks, strict=True):
            answers[Replica(target, chunk)] = answer


async def _check_target(
    operator: Operator, targets: _Targets, target: Target, report: Report, grace_ms: int, meter: Meter
) -> None:
    """Report the chunks on one target that the metadata do not know."""
    after, eof = ChunkId(0), target.state is TargetState.OUT
    while not eof:
        page = await targets.ask(target.id, LIST, ListChunks(target.id, after, CHUNK_LIST_MAX))
        if page is None or not page.chunks:
            return
        classes = await _classify(operator, [chunk.chunk for chunk in page.chunks])
        findings, young = unknown_chunks(target.id, page.chunks, classes, now_ns=time.time_ns(), grace_ms=grace_ms)
        report.add(findings)
        report.young_unknown_chunks += young
        report.chunks_listed += len(page.chunks)
        meter.advance(len(page.chunks))
        after, eof = page.chunks[-1].chunk, page.eof


async def _check_bucket(targets: _Targets, target: Target, report: Report, grace_ms: int) -> None:
    """Report the objects in the bucket of a target that its index does not know."""
    if target.media == OBJECT_STORE and target.state is not TargetState.OUT:
        bucket = await targets.ask(target.id, SURVEY_BUCKET, SurveyBucket(target.id))
        if bucket is not None and bucket.url:
            report.buckets.append(bucket)
            report.add(orphan_objects(target.id, bucket, grace_ms))


async def _classify(operator: Operator, chunks: Sequence[ChunkId]) -> list[int]:
    """How the metadata classify ``chunks``, in their order."""
    classes: list[int] = []
    for batch in _batches(chunks, _CLASSIFIED_TOGETHER):
        classes += (await operator.leader.call(CLASSIFY_CHUNKS, ClassifyChunks(tuple(batch)))).body.classes
    return classes


async def _find_paths(operator: Operator, wanted: set[InodeId]) -> dict[InodeId, str]:
    """The paths of those inodes in ``wanted`` that have one."""
    inos = sorted(ino for ino in wanted if 0 < ino < 1 << 64)  # a damaged row may contain any number
    found: dict[InodeId, str] = {}
    for some in batched(inos, PATHS_MAX, strict=False):
        request = FindPaths(some)
        number = (await operator.leader.call(FIND_PATHS, request, ATTEMPT_MS)).body.number
        for at in count(1):
            page = (await operator.leader.call(READ_PATHS, ReadInspection(number, at), ATTEMPT_MS)).body
            found |= {ino: os.fsdecode(path) for ino, path in page.paths}
            if page.done:
                break
    return found


def _batches(chunks: Sequence[ChunkId], size: int) -> Iterator[Sequence[ChunkId]]:
    for start in range(0, len(chunks), size):
        yield chunks[start : start + size]


def _summary(report: Report) -> str:
    number = len(report.findings) + report.findings_left_out
    verdict = f"{number} findings" if number else "clean"
    if report.findings_left_out:
        verdict += f", {report.findings_left_out} of them not shown"
    return (
        f"fsck: {verdict}: {report.inodes} inodes, {report.extents} extents, {report.replicas} replicas verified, "
        f"{report.chunks_listed} chunks listed, {report.young_unknown_chunks} unreferenced chunks within the grace "
        "period"
    )
