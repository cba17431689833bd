"""Records what a real mount sends to the leader while programs write, and keeps the shapes of these requests."""

import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import NamedTuple

from msgspec import Struct
from msgspec.msgpack import decode

from shoalfs.base.limits import INLINE_BYTES_DEFAULT, MIB
from shoalfs.mds import messages as m
from shoalfs.mds.messages.packed_files import unpacked

GIB = 1 << 30
_LINKING = {m.Op.CREATE: m.Create, m.Op.COMMIT_EXTENTS: m.CommitExtents}


class Job(NamedTuple):
    writers: int
    files: int
    file_bytes: int
    has_quota: bool
    servers: int  # they divide the disk's free space, whose reserve bounds what the mount keeps uncommitted


class Link(Struct):
    """A create or a commit. ``extents``: offsets and lengths, each of a whole chunk."""

    file: int
    creates: bool
    extents: list[tuple[int, int]]
    attributes: m.NewAttributes | None = None


class Request(Struct, omit_defaults=True):
    """One of the fields is set. A list among ``commands`` is a batch of steps."""

    commands: list[Link | list[Link]] = []
    lease: m.LeaseWrite | None = None
    released: tuple[int, ...] = ()

    @property
    def links(self) -> list[Link]:
        return [link for one in self.commands for link in (one if isinstance(one, list) else [one])]


def lengths_in(requests: list[Request]) -> list[int]:
    """The lengths of all chunks that these requests link."""
    return [length for request in requests for link in request.links for _, length in link.extents]


def local_cluster(
    stack: ExitStack, shoal: Path, directory: Path, servers: int, *, is_recorded: bool = False
) -> tuple[Path, Callable[[list], object]]:
    """Start a cluster with one copy of each chunk, and otherwise the default settings.

    Returns its folder, in which it is mounted at ``mnt``, and what runs a command for it.
    """
    root = Path(stack.enter_context(tempfile.TemporaryDirectory(dir=directory)))
    environment = os.environ | {"SHOAL_STATE": str(root / "state")}
    if is_recorded:
        environment |= {
            "PYTHONPATH": str(Path(__file__).with_name("recorder")),
            "REQUESTS_FILE": str(root / "requests"),
        }
    run = partial(subprocess.run, env=environment, check=True, stdout=subprocess.DEVNULL)
    stack.callback(run, [shoal, "down"])
    counts = ["--nodes", str(servers), "--replicas", "1"]
    run([shoal, "up", root / "mnt", "--mkdir", *counts, "--no-ui", "--metrics", "", "-d"])
    return root, run


def record(shoal: Path, job: Job, directory: Path) -> list[Request]:
    """Run the job on a new cluster, and return its requests to the leader."""
    if shutil.disk_usage(directory).free < (needed := job.files * job.file_bytes + 8 * GIB):
        sys.exit(f"{directory}: recording needs {needed // GIB} GiB: choose another --directory or a lower --shard-mib")
    with ExitStack() as stack:
        root, run = local_cluster(stack, shoal, directory, job.servers, is_recorded=True)
        noted, place = root / "requests", root / "mnt/job"
        place.mkdir()
        sync(place.parent)
        if job.has_quota:
            run([shoal, "quota", "set", "/job", "--size", "1000TiB"])
        fill = partial(write, block=os.urandom(min(job.file_bytes, MIB)), size_bytes=job.file_bytes)
        with ThreadPoolExecutor(job.writers) as threads:
            list(threads.map(fill, (place / str(number) for number in range(job.files))))
        sync(place)
        requests = list(_shapes(noted.read_text().splitlines()))
    if job.file_bytes > INLINE_BYTES_DEFAULT and (found := sum(lengths_in(requests))) != job.files * job.file_bytes:
        sys.exit(f"the mount has committed {found} of {job.files * job.file_bytes} bytes: repeat on an idle machine")
    return requests


def write(path: Path, block: bytes, size_bytes: int) -> None:
    with open(path, "wb") as file:
        file.writelines([block] * (size_bytes // len(block)))


def sync(directory: Path) -> None:
    descriptor = os.open(directory, os.O_RDONLY)
    os.fsync(descriptor)
    os.close(descriptor)


def _shapes(lines: list[str]) -> Iterator[Request]:
    """Decode the recorded requests, without what concerns no file of the job."""
    files: set[int] = set()
    for kind, body in map(str.split, lines):
        asked = decode(bytes.fromhex(body), type=getattr(m, kind))
        if isinstance(asked, m.Mutate):
            request = Request(list(filter(None, map(_shape, asked.commands))))
            files.update(link.file for link in request.links)
        elif isinstance(asked, m.Release):
            request = Request(released=tuple(ino for ino in asked.inos if ino in files))
        else:
            request = Request(lease=asked if asked.ino in files else None)
        if request != Request():
            yield request


def _shape(command: m.Command | m.Step) -> Link | list[Link] | None:
    if command.op == m.Op.STEPS:
        return list(filter(None, map(_shape, unpacked(decode(command.body, type=m.Steps).steps))))
    if command.op not in _LINKING or not (asked := decode(command.body, type=_LINKING[command.op])).ino:
        return None
    extents = [(one.offset_bytes, one.length_bytes) for one in asked.extents]
    return Link(asked.ino, command.op == m.Op.CREATE, extents, getattr(asked, "attributes", None))
