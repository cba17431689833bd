"""The native extension asks chunkservers itself: programs get what Python would give, whatever these do."""

import json
import os
import random
import signal
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager

import psutil
import pytest

from harness.cluster import COMMAND_S, require_fuse, shoal
from harness.daemons.certified import Certified
from harness.daemons.scraping import MOUNT_METRICS, native_answers, value
from harness.faults.damage import flipped, occurrences
from harness.faults.held import needs_resend
from harness.waits import wait_until
from shoalfs.base.erasure import is_there

KIB, MIB = 1 << 10, 1 << 20
CONTENT = random.Random(48).randbytes(18 * MIB + 1234)
OFFSETS = range(17 * MIB + 8 * KIB, MIB, -512 * KIB)  # downwards: no stream; in chunks of all servers
ELSEWHERE = "local_reads = false"


@contextmanager
def site_with_file(**options):
    require_fuse()
    with Certified(chunkserver=ELSEWHERE, **options) as site:
        site.whole = site.mount("admin")
        (site.whole / "data").mkdir()
        store(site.whole / "data/f")
        yield site
        site.umount(site.whole)


def store(path):
    with open(path, "wb", buffering=0) as file:
        file.write(CONTENT)
        os.fsync(file.fileno())


@pytest.fixture(scope="module")
def site():
    with site_with_file() as site:
        yield site


def events(name):
    return value(MOUNT_METRICS, "shoal_mount_events_total", event=name) or 0


def python_requests(*operations):
    return sum(value(MOUNT_METRICS, "shoal_mount_request_seconds_count", op=op) or 0 for op in operations)


class Reader:
    """A file on a new mount, whose cache is too small for it."""

    def __init__(self, site, name="f", *, is_narrowed=False, options="", cache="1MiB"):
        self._site, self.machine = site, site.machine(tables=f'cache_bytes = "{cache}"')
        if is_narrowed:
            site.allow(self.machine, "/data", "--read-only")
        self.point = site.mount(self.machine, f"subdir=/data,metrics={MOUNT_METRICS},{options}")
        self.fd, self.expected = os.open(self.point / name, os.O_RDONLY), CONTENT
        self.offsets = OFFSETS
        os.posix_fadvise(self.fd, 0, 0, os.POSIX_FADV_RANDOM)

    def __enter__(self):
        return self

    def __exit__(self, *_):
        os.close(self.fd)
        self._site.umount(self.point)

    def read_all_over(self):
        os.posix_fadvise(self.fd, 0, 0, os.POSIX_FADV_DONTNEED)
        for offset in self.offsets:
            assert os.pread(self.fd, 4096, offset) == self.expected[offset : offset + 4096], offset

    def read_until(self, condition, what):
        """For what needs a request to one server: the engine passes over one that was late, for some seconds."""
        wait_until(lambda: self.read_all_over() or condition(), what, COMMAND_S)

    def until_native(self, but=0):
        def is_native():
            before = native_answers("read")
            self.read_all_over()
            return native_answers("read") - before >= len(OFFSETS) - but

        wait_until(is_native, "the extension answers all READs", COMMAND_S)


@contextmanager
def repeating(work, threads=4):
    """At least once in each thread."""
    done = threading.Event()

    def repeat():
        work()
        while not done.is_set():
            work()

    with ThreadPoolExecutor(threads) as pool:
        running = [pool.submit(repeat) for _ in range(threads)]
        try:
            yield
        finally:
            done.set()
    for one in running:
        one.result()


@pytest.mark.release
def test_a_restricted_mount_reads_natively_at_random_and_in_order(site):
    with Reader(site, is_narrowed=True) as reader:
        reader.until_native()
        wait_until(lambda: events("native_gets") >= len(OFFSETS), "the GETs are counted")
        before = python_requests("read")
        os.posix_fadvise(reader.fd, 0, 0, os.POSIX_FADV_DONTNEED)
        assert (reader.point / "f").read_bytes() == CONTENT
        assert python_requests("read") == before


@pytest.mark.in_ci("fits the cache")
@pytest.mark.parametrize("size_bytes", [len(CONTENT), 300 * MIB], ids=["fits the cache", "widens the cache"])
def test_programs_that_load_a_model_with_o_direct_share_one_fetch(site, size_bytes):
    if size_bytes > 256 * MIB and psutil.virtual_memory().available < 6 << 30:
        pytest.skip("NOT TESTED: the cache grows only by a sixteenth of the free memory")
    pieces = [CONTENT[at % 4096 :][: min(MIB, size_bytes - at * MIB)] for at in range(-(-size_bytes // MIB))]
    with open(site.whole / "data/model", "wb") as file:
        file.writelines(pieces)
        os.fsync(file.fileno())

    def load():
        with open(os.open(reader.point / "model", os.O_RDONLY | os.O_DIRECT), "rb", buffering=0) as file:
            assert all(file.read(MIB) == piece for piece in pieces)

    with Reader(site, cache="256MiB") as reader:
        reader.until_native()
        before = events("fetched_bytes")
        for _ in range(4):
            load()
        assert size_bytes // 2 < events("fetched_bytes") - before < 2 * size_bytes
    (site.whole / "data/model").unlink()


def test_reads_have_the_bytes_of_the_last_change_elsewhere(site):
    store(site.whole / "data/changed")
    with Reader(site, "changed") as reader, open(site.whole / "data/changed", "r+b", buffering=0) as writer:
        at, before = OFFSETS[3], CONTENT
        overwritten = CONTENT[:at] + b"new" + CONTENT[at + 3 :]

        def read_either():
            os.posix_fadvise(reader.fd, 0, 0, os.POSIX_FADV_DONTNEED)
            for offset in OFFSETS:
                allowed = {one[offset : offset + 4096] for one in (before, after)}
                if offset >= len(after):
                    allowed.add(
                        bytes(4096)
                    )  # the kernel's, if other threads read at that moment (docs/internals/leases.md)
                assert os.pread(reader.fd, 4096, offset) in allowed

        for change, after in (
            (lambda: os.pwrite(writer.fileno(), b"new", at), overwritten),
            (lambda: writer.truncate(OFFSETS[1]), overwritten[: OFFSETS[1]]),
        ):
            reader.until_native()
            with repeating(read_either):
                change()
                os.fsync(writer.fileno())
                assert os.pread(reader.fd, 4096, at) == after[at : at + 4096]
            reader.expected = before = after
            reader.read_all_over()
        reader.until_native(but=2)


@pytest.mark.essential
def test_a_killed_chunkserver_fails_no_read(site):
    with Reader(site) as reader:
        reader.until_native()
        try:
            with repeating(reader.read_all_over):
                site.process("disk1").kill()
                wait_until(lambda: events("native_lines_lost") > 0, "its line ends")
            reader.until_native()
        finally:
            site.restart("disk1")
            site.wait_up()


def test_reads_go_around_a_stopped_chunkserver(site):
    with Reader(site) as reader, ThreadPoolExecutor(1) as pool:
        reader.until_native()
        site.process("disk2").send_signal(signal.SIGSTOP)
        try:
            held_up = pool.submit(reader.read_until, lambda: events("native_lines_lost") > 0, "its line ends")
            wait_until(lambda: events("native_lines_lost") > 0, "its line ends", COMMAND_S)
            reader.offsets = [offset + 8 * KIB for offset in OFFSETS]  # beside the page that is locked
            reader.until_native()
        finally:
            site.process("disk2").send_signal(signal.SIGCONT)
        held_up.result()
    site.wait_up()


@pytest.mark.release
def test_status_names_a_chunkserver_that_keeps_stopping(site):
    def is_named():
        site.process("disk2").send_signal(signal.SIGSTOP)
        try:
            reader.read_all_over()
            time.sleep(1)
        finally:
            site.process("disk2").send_signal(signal.SIGCONT)
        notes = json.loads(shoal("status", "-o", "json", "--config", site.config("admin")).stdout)["notes"]
        return any(note.startswith("chunkserver disk2 is") and "times slower" in note for note in notes)

    with Reader(site) as reader:
        reader.until_native()
        wait_until(is_named, "the leader has the mount's report", 60.0)
    site.wait_up()


@pytest.mark.release
@pytest.mark.skipif(not is_there(), reason="libisal2 is not installed")
def test_fragments_of_a_stopped_chunkserver_are_computed():
    with site_with_file() as site:
        config = site.root / "admin.toml"
        assert not shoal("pool", "create", "coded", "--erasure", "2+1", "--config", config).returncode
        (site.whole / "data/coded").mkdir()
        assert not shoal("pool", "use", "coded", site.whole / "data/coded").returncode
        store(site.whole / "data/coded/f")
        with Reader(site, "coded/f") as reader:
            reader.until_native()
            site.process("disk2").send_signal(signal.SIGSTOP)
            try:
                os.posix_fadvise(reader.fd, 0, 0, os.POSIX_FADV_DONTNEED)
                assert (reader.point / "coded/f").read_bytes() == CONTENT
                wait_until(lambda: events("fragments_rebuilt"), "late ones are computed")
            finally:
                site.process("disk2").send_signal(signal.SIGCONT)


@pytest.mark.in_ci("rw-False")
@pytest.mark.parametrize(("options", "is_narrowed"), [("rw", False), ("ro", True)])
def test_python_is_not_entered_for_each_file_of_an_epoch(site, options, is_narrowed):
    """A directory of ten times the files takes a few more pages of its listing, and nothing for each file. Only for a
    restricted client does the leader encode the stored records again, with all their fields."""
    entered = {}
    for count in (150, 1_500):
        contents = {f"{options}{count}/{n}": CONTENT[n : n + (30_000 if n % 3 else 3_000)] for n in range(count)}
        writer = site.mount(site.machine())
        (writer / f"data/{options}{count}").mkdir()
        for name, content in contents.items():
            (writer / "data" / name).write_bytes(content)
        site.umount(writer)
        with Reader(site, is_narrowed=is_narrowed, cache="64MiB", options=options) as reader:
            for name in random.Random(count).sample(sorted(contents), count):
                assert (reader.point / name).read_bytes() == contents[name]
            assert 0 < events("scanned_decoded") <= 60
            entered[count] = python_requests("lookup", "getattr", "getxattr", "open", "read", "flush", "release")
    assert 0 < entered[150] <= 60
    assert entered[1_500] <= entered[150] + 60


@needs_resend
def test_a_handover_fails_no_read(site):
    with Reader(site, options="holder") as reader:
        reader.until_native()
        with repeating(reader.read_all_over):
            done = shoal("handover", reader.point, "--state", site.root / f"{reader.machine}-state")
            assert done.returncode == 0, done.stderr
        reader.until_native()


def test_over_plain_tcp_a_damaged_copy_is_read_from_another():
    with site_with_file(tls=False) as site, Reader(site) as reader, ExitStack() as damage:
        reader.until_native()
        returned = events("native_reads_returned")
        for segment in site.root.glob("disk1-data/segments/*"):
            places = [at for offset in OFFSETS for at in occurrences(segment, CONTENT[offset : offset + 64])]
            damage.enter_context(flipped(segment, *places))
        reader.read_until(lambda: events("native_reads_returned") > returned, "the damaged copy is met")
        assert events("chunks_corrupt") + events("chunks_missing") > 0
