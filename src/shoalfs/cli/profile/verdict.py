"""From a profile to a verdict: what limited a job or a mount, and the one thing that would help.

The first rule that applies decides; docs/guide/profile.md has them in the same order.
"""

import os
import shlex
from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Any, Final, NamedTuple

import msgspec

from shoalfs.base.limits import KIB
from shoalfs.cli.profile.mount import file_rows, mount_thread_row
from shoalfs.cli.readable import size
from shoalfs.datasets.catalog import SHORT, SUFFIX, digest_in
from shoalfs.fs.base.profile import FILES_SHOWN_MAX, Profile, SlowFile
from shoalfs.host.mountinfo import Mount

LIMITING_PERCENT: Final = 20  # of the time
MANY_FILES: Final = 100
SMALL_FILE_BYTES: Final = 512 * KIB
_COLD_PERCENT: Final = 10  # of the fetched bytes: an object store is ten times slower, or more
_REPEATED_PERCENT: Final = 30
_ONE_READER: Final = 1.5
_CONTENDED_WAITS: Final = 16  # for one directory or file
_CHANGES: Final = "write fsync fsyncdir create mknod mkdir unlink rmdir rename link symlink setattr fallocate"
_CREATES: Final = ("create", "mknod", "mkdir", "link", "symlink")
_LOOKUPS_PER_CHANGE: Final = 8  # one for each part of its paths, at most
_ACTIVITIES: Final = {"read": "reading", "ioctl": "reading", "setlkw": "locking", "copy_file_range": "writing"}
_ACTIVITIES.update(dict.fromkeys(_CHANGES.split(), "writing"))
_NOT_WAITED_FOR: Final = ("release", "releasedir", "interrupt")


@dataclass(frozen=True)
class Waits:
    """How a job has spent its time.

    ``waited_s``: the part of ``passed_s`` that was lost. ``threads``: how many waited at once, while any did.
    ``read_bytes``: what the programs have read, also from the page cache. ``frozen_s``: waits by file of data sets.
    ``idle_s``: no thread ran or waited. ``hidden_s`` and ``direct_s`` may have been lost too: a thread slept in an
    unknown place, or a process with a direct client was blocked.
    """

    passed_s: float
    waited_s: float
    threads: float
    read_bytes: int = 0
    frozen_s: Mapping[str, float] = field(default_factory=dict)
    idle_s: float = 0.0
    hidden_s: float = 0.0
    direct_s: float = 0.0

    @property
    def percent(self) -> int:
        return round(100 * self.waited_s / self.passed_s) if self.passed_s > 0 else 0

    def plus(self, lost_s: float) -> Waits:
        return replace(self, waited_s=min(self.passed_s, self.waited_s + lost_s))


class Verdict(NamedTuple):
    """What limited a job, and what would help. ``cause`` is a stable word. ``command`` is empty if none helps."""

    cause: str
    finding: str
    advice: str
    command: str = ""


_UNLESS: Final = (
    "Nothing to do, unless the job reads by S3, or in processes outside of its tree: those are not watched."
)
_NONE: Final = Verdict("none", "Storage was not the limit.", _UNLESS)
_DIRECT: Final = Verdict(
    "unknown",
    "Storage may have been the limit: the job was blocked, and its Python client bypasses the mounts.",
    "See the client's latency while the job runs:",
    "shoal top",
)
_UNKNOWN: Final = Verdict("unknown", "Storage was the limit, but its mount gave no profile.", "See:", "shoal ui")


def of_mount(mount: Mount, profile: Profile) -> dict[str, Any]:
    """Return the verdict on a mount as a whole.

    Without a view of the programs, the time of their requests stands for their waits. Quick requests spend most of
    theirs in the kernel's queue, which only the load of the mount shows.
    """
    total_s = _total_s(msgspec.structs.replace(profile, polled_s=0))
    threads = min(profile.reads.threads, total_s / profile.passed_s) if profile.passed_s > 0 else 0
    busy_s = max(total_s, profile.user_s + profile.system_s + profile.delayed_s)
    waits = Waits(profile.passed_s, min(busy_s, profile.passed_s), threads, idle_s=profile.passed_s)
    found = report(waits, {mount: profile})
    if found["cause"] == _NONE.cause:
        found["advice"] = "Nothing to do here: faster storage would gain little."
    why = "Its programs are idle, read from the page cache, or still wait for an earlier request."
    return found if total_s else found | Verdict("idle", "No request reached this mount.", why)._asdict()


def report(
    waits: Waits, profiles: Mapping[Mount, Profile], *, is_complete: bool = True, own: tuple[str, ...] = ()
) -> dict[str, Any]:
    """The verdict is about the mount whose requests took longest. ``own``: the limits that would cover the job; none:
    any. Keys are only ever added."""
    used = {
        mount: msgspec.structs.replace(profile, polled_s=min(profile.polled_s, waits.idle_s))  # or it worked meanwhile
        for mount, profile in profiles.items()
        if _total_s(profile)
    }
    waits = waits.plus(max((profile.polled_s for profile in used.values()), default=0))
    sources = Counter(dict.fromkeys(("memory", "node_cache", "chunkservers", "metadata", "cold_tier"), 0))
    for profile in used.values():
        sources.update(_sources(profile))
    sources["memory"] += max(0, waits.read_bytes - sources.total())
    files = [row for mount, profile in used.items() for row in file_rows(mount, profile)]
    unknown = dict.fromkeys(("ino", "requests", "longest_ms", "contended"))
    files += [{"path": path, "total_ms": round(1000 * took_s), **unknown} for path, took_s in waits.frozen_s.items()]
    if used:
        found = _judge_held(waits, used, own) or _judge(waits, *max(used.items(), key=lambda item: _total_s(item[1])))
    elif not is_complete:
        found = _NONE if waits.percent < LIMITING_PERCENT else _UNKNOWN
    else:
        waits = replace(waits, waited_s=0, threads=0)
        found = _NONE._replace(finding="Storage was not the limit: no request reached a mount.")
    if found.cause == _NONE.cause and waits.plus(waits.hidden_s + waits.direct_s).percent >= LIMITING_PERCENT:
        found = _DIRECT if waits.direct_s > waits.hidden_s else _judge_hidden(waits, used)
    return found._asdict() | {
        "passed_ms": round(1000 * waits.passed_s),
        "waited_ms": round(1000 * waits.waited_s),
        "waited_percent": waits.percent,
        "waiting_threads": round(waits.threads, 1),
        "mounts": [mount.point for mount in used],
        "main_threads": [mount_thread_row(*one) for one in used.items()],
        "source_bytes": dict(sources),
        "files": sorted(files, key=lambda row: -row["total_ms"])[:FILES_SHOWN_MAX],
    }


def _sources(profile: Profile) -> dict[str, int]:
    """The mount counts sources for all its users and with readahead, so they are scaled down to what was read."""
    fetched: dict[str, int] = msgspec.structs.asdict(profile.sources)
    read_bytes, fetched_bytes = profile.reads.size_bytes, sum(fetched.values())
    if fetched_bytes > max(0, read_bytes):
        return {name: count * read_bytes // fetched_bytes for name, count in fetched.items()}
    return fetched | {"memory": read_bytes - fetched_bytes}


def _by_activity(profile: Profile) -> dict[str, float]:
    spent_s = dict.fromkeys(("reading", "finding", "writing", "locking"), 0.0)
    requests = [*profile.requests.items(), *profile.native_requests.items()]
    closing = {"flush": "writing"} if any(kind == "write" for kind, _ in requests) else {}
    otherwise = "writing" if _mostly_changes_names(profile) else "finding"
    for kind, spent in requests:
        if kind not in _NOT_WAITED_FOR:
            spent_s[(_ACTIVITIES | closing).get(kind, otherwise)] += spent.total_s
    spent_s["locking"] += profile.polled_s
    return spent_s


def _count(profile: Profile, *kinds: str) -> int:
    return sum(
        one[kind].requests for one in (profile.requests, profile.native_requests) for kind in kinds if kind in one
    )


def _mostly_changes_names(profile: Profile) -> bool:
    """Whether the lookups are those that Linux makes for changes of names, and not a search."""
    changes = _count(profile, *_CREATES, "unlink", "rmdir", "rename")
    return changes > profile.reads.files and _LOOKUPS_PER_CHANGE * changes >= _count(profile, "lookup")


def _total_s(profile: Profile) -> float:
    return sum(_by_activity(profile).values())


def _judge_hidden(waits: Waits, used: Mapping[Mount, Profile]) -> Verdict:
    """The requests give a hint, but include those that the job did not wait for."""
    finding = "Whether storage was the limit is unknown: the kernel does not show what the job's threads wait for."
    if not used:
        return Verdict("unknown", finding, "No mount recorded a request of the job.")
    mount, profile = max(used.items(), key=lambda item: _total_s(item[1]))
    total_s = _total_s(profile)
    hint = _judge(Waits(waits.passed_s, 0, total_s / waits.passed_s).plus(total_s), mount, profile)
    advice = f"Its requests took {total_s:.1f} s, which suggests: {hint.finding} {hint.advice}"
    return Verdict("unknown", finding, advice, hint.command)


def _judge_held(waits: Waits, used: Mapping[Mount, Profile], own: tuple[str, ...]) -> Verdict | None:
    held = [(held_s, name) for profile in used.values() for name, held_s in profile.held_s.items()]
    held_s, name = max(
        (one for one in held if not own or one[1] in own or one[1].startswith("client:")), default=(0, "")
    )
    if waits.percent < LIMITING_PERCENT or 100 * held_s <= LIMITING_PERCENT * waits.passed_s:
        return None
    finding = f"The limit was set by an operator: {name} was held back for {held_s:.1f} s."
    return Verdict("limited", finding, "An operator can see and change it:", "shoal limit list")


def _is_contended(file: SlowFile) -> bool:
    """Often, or for half of the time that the requests for it took."""
    counted = file.contended
    return counted is not None and (counted.waits >= _CONTENDED_WAITS or counted.waited_ms >= 500 * file.spent.total_s)


def _judge_contended(mount: Mount, profile: Profile) -> Verdict | None:
    """Names the slowest of the contended directories and files, if these took a quarter of the time."""
    shared = [*filter(_is_contended, profile.files)]
    if 4 * sum(one.spent.total_s for one in shared) <= _total_s(profile):
        return None
    row = file_rows(mount, profile)[profile.files.index(shared[0])]
    path = row["path"] or f"inode {row['ino']}"
    if row["contended"]["is_dir"]:
        finding = f"The limit was a directory that other machines used at the same time: {path}."
        return Verdict(
            "shared-directory", finding, "Give each machine its own directory for the files that it creates."
        )
    finding = f"The limit was a file that other machines used at the same time: {path}."
    return Verdict("shared-file", finding, "Let each machine write a file of its own, or one large part of this one.")


def _judge(waits: Waits, mount: Mount, profile: Profile) -> Verdict:
    if waits.percent < LIMITING_PERCENT:
        return _NONE
    spent_s = _by_activity(profile)
    activity = max(spent_s, key=spent_s.__getitem__)
    if activity == "locking":
        advice = "Give each process a file of its own. The page's view of clients shows who holds the lock:"
        return Verdict("locks", "The limit was a file lock that another process held.", advice, "shoal ui")
    if contended := _judge_contended(mount, profile):
        return contended
    if activity == "writing" and (created := _count(profile, *_CREATES)) >= MANY_FILES:
        advice = "Write fewer and larger files, such as shards, or create them from several processes."
        return Verdict("writes", f"The limit was creating files: {created:,} of them.", advice)
    if activity == "writing":
        advice = "Write from a background thread, in fewer and larger files, and sync once at the end."
        return Verdict("writes", "The limit was writing.", advice)
    reads, sources, place = profile.reads, profile.sources, shlex.quote(_directory(mount, profile))
    if sources.cold_tier > 0 and 100 * sources.cold_tier >= _COLD_PERCENT * sources.chunk_bytes:
        finding = f"The limit was the cold tier: {size(sources.cold_tier)} came from an object store."
        return Verdict("cold", finding, "Warm the data up before the job:", f"shoal warmup {place}")
    advice = "Freeze them into a data set, whose files the kernel finds without a server:"
    if reads.files >= MANY_FILES and reads.size_bytes < reads.files * SMALL_FILE_BYTES:
        finding = f"The limit was small files: {reads.files:,} read, of about {size(reads.size_bytes // reads.files)}."
        return Verdict("small-files", finding, advice, f"shoal dataset create NAME:v1 {place}")
    if activity == "reading":
        return _judge_reads(waits, mount, profile)
    if sum(one.requests for one in (*profile.requests.values(), *profile.native_requests.values())) >= 5 * MANY_FILES:
        finding = "The limit was looking up and listing many files."
        return Verdict("small-files", finding, advice, f"shoal dataset create NAME:v1 {place}")
    return Verdict("metadata", "The limit was waiting for the metadata service.", "See what loads it:", "shoal top")


def _judge_reads(waits: Waits, mount: Mount, profile: Profile) -> Verdict:
    image = _image(mount, profile)
    how = f"dataset mount {shlex.quote(f'{image[0]}@{image[1][:SHORT]}')}" if image else "mount"
    cache = f"shoal {how} {shlex.quote(mount.point)} -o cache=DIR,cache_size=SIZE"
    advice = f"Mount again with a {'larger ' * profile.has_node_cache}cache on this machine's disk:"
    is_fetching = 2 * profile.sources.chunkservers > profile.reads.size_bytes
    if is_fetching and profile.reads.repeated_percent >= _REPEATED_PERCENT:
        return Verdict("rereads", "The limit was fetching the same data from chunkservers again.", advice, cache)
    if waits.threads < _ONE_READER:
        advice = "Use more workers, so that their waits overlap: in PyTorch, DataLoader(num_workers=8)."
        return Verdict("one-reader", "The limit was one reader at a time, waiting for each read.", advice)
    if is_fetching:
        finding = f"The limit was the way to the chunkservers: {waits.threads:.0f} readers waited at once."
        return Verdict("chunkservers", finding, advice, cache)
    finding = "The limit was this machine: the data came from its own caches."
    if image:
        return Verdict("node", finding, "Only more memory, or a faster disk for the cache, would help.")
    return Verdict("node", finding, "See where the mount spends its time:", f"shoal profile {shlex.quote(mount.point)}")


def _image(mount: Mount, profile: Profile) -> tuple[str, str] | None:
    """The directory and the digest of the data set that was read."""
    directory, name = os.path.split(os.fsdecode(profile.files[0].path or b"") if profile.files else "")
    digest = digest_in(name)
    return mount.dataset or ((f"/{directory}", digest) if digest else None)


def _directory(mount: Mount, profile: Profile) -> str:
    """The deepest directory with all of the slowest files that were read; without any, with the slowest directories."""
    if image := _image(mount, profile):
        return f"MNT{image[0]}/{image[1]}{SUFFIX}"
    rows = [row for row in file_rows(mount, profile) if row["path"]]
    rows = [row for row in rows if not any(other["path"].startswith(f"{row['path']}/") for other in rows)]
    read = {file.ino for file in profile.files if file.was_read}
    paths = [os.path.dirname(row["path"]) for row in rows if row["ino"] in read]
    above = {os.path.dirname(path) for path in paths} - {mount.point}  # the folders of other classes lie there
    paths += [row["path"] for row in rows if not paths or os.path.dirname(row["path"]) in above]
    return str(os.path.commonpath(paths)) if paths else mount.point
