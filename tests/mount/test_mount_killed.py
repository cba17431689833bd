"""What calls have promised outlives a kill of the mount's server, mostly as before Linux 6.9: a successor commits it,
and a new mount replaces the dead one. The mount's timers send nothing, and all calls count as a burst, so all is
still uncommitted at the kill."""

import errno
import json
import mmap
import os
import random
import re
import signal
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import pytest

from harness.cluster import PATIENT, Cluster, shoal
from harness.daemons.scraping import MOUNT_METRICS, value
from harness.faults.held import OLD_KERNEL, Held, needs_resend
from harness.mount_processes import kill_both, server_of
from harness.refusals import failing
from harness.waits import sync, wait_until
from harness.workloads.queued_calls import QueuedCalls
from shoalfs.fs.pending.queue.change_queue import STEPS_MAX
from shoalfs.host import mountinfo, mountpoint, processes
from shoalfs.mds.messages import STEPS_TOGETHER_MAX
from sim.seeds import seeds

DATA = random.Random(1).randbytes(1 << 20)
SIZES = (0, 10, 20_000, 30_000, 500_000, 1 << 20)


def prepare(top: Path) -> None:
    for name in ("old", "tree"):
        (top / name).mkdir()
        for number, size in enumerate(SIZES * 3):
            (top / name / str(number)).write_bytes(DATA[len(DATA) - size :])
    sync(top)


def save_new_files(top: Path) -> None:
    (top / "new").mkdir()
    for number, size in enumerate(SIZES * 5):
        path = top / "new" / f"{number}.tmp"
        with path.open("wb", buffering=0) as file:
            file.seek(100 if number % 7 == 1 and size < 1 << 20 else 0)
            file.write(DATA[:size])
            if number % 7 == 2 and size < 1 << 20:
                file.truncate(size + 5_000)
        if number % 2:
            os.utime(path, ns=(number, number))
            path.chmod(0o600)
        if number % 3:
            path.rename(path.with_suffix(".pt"))


def change_older_files(top: Path) -> None:
    for number in range(len(SIZES) * 3):
        path = top / "old" / str(number)
        for _ in range(2):
            with path.open(("wb", "ab", "r+b")[number // len(SIZES)], buffering=0) as file:
                file.write(DATA[: max(10, min(SIZES[number % len(SIZES)], 400_000))])
    (top / "old/7").write_bytes(b"")


def change_names(top: Path) -> None:
    (top / "a/b").mkdir(parents=True)
    (top / "a/link").symlink_to("b")
    os.link(top / "old/1", top / "a/hard")
    (top / "old/2").rename(top / "old/3")
    os.setxattr(top / "old/4", "user.step", b"7")
    for path in sorted((top / "tree").iterdir())[:-1]:
        path.unlink()


def remove_directories(top: Path) -> None:
    for number in range(20):
        (top / "old" / f"d{number}").mkdir()
    for number in range(20):
        (top / "old" / f"d{number}").rmdir()


def copy_with_attributes(top: Path) -> None:
    """The listing takes each file from the native extension."""
    (top / "new").mkdir()
    for number in range(12):
        with (path := top / "new" / str(number)).open("wb", buffering=0) as file:
            os.listdir(top / "new")
            file.write(DATA[: (10, 60_000)[number % 2]])
        os.utime(path, ns=(number, number))
        path.chmod(0o600)


def close_a_duplicate(top: Path) -> None:
    """Its other descriptor is never closed."""
    (top / "new").mkdir()
    fd = os.open(top / "new/f", os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC)
    os.write(fd, DATA[:50_000])
    os.close(os.dup(fd))
    leaked.append(fd)


def rename_open_files(top: Path) -> None:
    """They are never closed. The native extension has created the last ones."""
    (top / "new").mkdir()
    for number, size in enumerate((*SIZES, 3 << 20) * 2):
        for small in range(20 if number >= len(SIZES) else 0):
            (top / "new" / f"{number}.{small}").touch()
        leaked.append(os.open(path := top / "new" / f"{number}.tmp", os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC))
        os.write(leaked[-1], (DATA * 3)[:size])
        path.rename(path.with_suffix(".pt"))


leaked: list[int] = []


@pytest.fixture
def held(cluster: Cluster, tmp_path: Path, request: pytest.FixtureRequest):
    """With the parameter "new" the kernel is taken for what it is."""
    program = Path(PATIENT).with_name("failing_mount.py"), tmp_path
    is_old = getattr(request, "param", "old") == "old"
    with Held(cluster, "killed", program=(OLD_KERNEL,) * is_old + program) as mount:
        yield mount
        while leaked:
            try:
                os.close(leaked.pop())
            except OSError as error:
                assert (error.errno, is_old) == (errno.ENOTCONN, True)


@pytest.mark.parametrize(
    ("work", "held"),
    [
        pytest.param(save_new_files, "old", marks=pytest.mark.essential),
        (change_older_files, "old"),
        (change_names, "old"),
        (remove_directories, "old"),
        (close_a_duplicate, "old"),
        (rename_open_files, "old"),
        pytest.param(rename_open_files, "new", marks=needs_resend),
    ],
    indirect=["held"],
)
def test_all_that_has_returned_is_committed(cluster: Cluster, mnt: Path, held: Held, tmp_path: Path, work):
    here = held.point / mnt.name
    for top in (tmp_path, here):
        prepare(top)
        work(top)
    held.kill()
    assert len(cluster.clients(held.point)) == 1
    assert contents(mnt) == contents(tmp_path) == contents(here)


@pytest.mark.parametrize(
    ("work", "failure"), [(copy_with_attributes, "kill"), (change_older_files, "kill"), (close_a_duplicate, "fault")]
)
def test_a_failure_loses_and_undoes_nothing(mnt: Path, held: Held, tmp_path: Path, work, failure):
    (model := tmp_path / "model").mkdir()
    for top in (model, held.point / mnt.name):
        prepare(top)
        work(top)
    server = held.status.server
    (tmp_path / failure).touch()
    if failure == "kill":
        contents(mnt)  # this recalls the leases
    held.wait_replaced(server)
    assert contents(mnt) == contents(model)


def contents(top: Path) -> dict:
    """Times count only if a program has set them."""
    found = {}
    for path in top.rglob("*"):
        stat = path.lstat()
        data = path.readlink() if path.is_symlink() else path.read_bytes() if path.is_file() else None
        step = os.getxattr(path, "user.step") if "user.step" in os.listxattr(path, follow_symlinks=False) else None
        links = stat.st_nlink if data is not None else None
        found[path.relative_to(top)] = stat.st_mode, min(stat.st_mtime_ns, 100), links, hash(data), step
    return found


def test_the_new_mount_fences_who_has_lost_writes_with_the_dead_one(mnt: Path, held: Held):
    """A file that is being replaced keeps its content, and others get what was recorded."""
    here, held.has_lost = held.point / mnt.name, True
    (here / "step").write_bytes(b"41")
    sync(here / "step")
    for name, data in {"step": b"4", "log": b"a line", "large": DATA * 3}.items():
        leaked.append(os.open(here / name, os.O_WRONLY | os.O_CREAT | os.O_TRUNC))
        if name != "large":
            os.close(os.dup(leaked[-1]))  # as a shell does
        os.write(leaked[-1], data)
    (here / "closed").write_bytes(b"closed")
    held.kill()
    found = {path.name: path.read_bytes() for path in here.iterdir()}
    assert found == {"step": b"41", "log": b"a line", "large": b"", "closed": b"closed"}
    assert failing(os.mkdir, here / "_SUCCESS") == errno.EIO
    listed = json.loads(shoal("acknowledge", held.point, "--json").stdout)
    assert sorted(os.path.basename(one["path"]) for one in listed["changes"]) == ["large", "step"]
    os.mkdir(here / "_SUCCESS")
    line = f"{held.point}: it has died and was mounted again"
    wait_until(lambda: line in shoal("status", "--state", held.cluster.state).stdout, "the status names it")


def test_the_new_mount_fences_who_may_have_lost_stores_to_a_mapping(mnt: Path, held: Held):
    here, held.has_lost = held.point / mnt.name, True
    (mnt / "array").write_bytes(bytes(65_536))
    with open(here / "array", "r+b", 0) as file:
        mapped = mmap.mmap(file.fileno(), 0, trackfd=False)
        file.write(b"written")
    with mapped:
        mapped[-6:] = b"stored"
        held.kill()
    assert failing(os.mkdir, here / "_SUCCESS") == errno.EIO
    listed = json.loads(shoal("acknowledge", held.point, "--json").stdout)
    assert [os.path.basename(one["path"]) for one in listed["changes"]] == ["array"]
    assert (mnt / "array").read_bytes().startswith(b"written")


def mounts_at(point: Path) -> list[mountinfo.Mount]:
    return [one for one in mountinfo.mounts() if one.point == str(point)]


@pytest.mark.in_ci("shoal umount")
@pytest.mark.parametrize("end", ["shoal umount", "SIGTERM", "fusermount3", "both killed"])
def test_no_path_leads_below_a_mount_that_is_being_replaced(cluster: Cluster, held: Held, end: str):
    below, seen, stop = os.stat(held.point.parent).st_dev, set(), threading.Event()

    def look() -> None:
        while not stop.wait(0.0005):
            with suppress(OSError):
                seen.add(os.stat(held.point).st_dev)

    options = mounts_at(held.point)[-1].options
    with ThreadPoolExecutor(1) as pool:
        pool.submit(look)
        try:
            held.kill()
            held.kill()
        finally:
            stop.set()
    assert seen
    assert below not in seen
    assert mounts_at(held.point)[-1].options == options
    if end == "SIGTERM":
        processes.send(held.holder, signal.SIGTERM)
    elif end == "fusermount3":
        subprocess.run(["fusermount3", "-u", held.point], check=True)
    else:
        if end == "both killed":
            kill_both(held.holder.pid)
        cluster.run("umount", held.point, "--state", cluster.state)
    assert processes.wait_end(held.holder, 60)
    assert not mounts_at(held.point)


@pytest.mark.release
def test_a_mount_that_cannot_be_replaced_safely_stays_dead(cluster: Cluster, mnt: Path, tmp_path: Path):
    """Its supervisor takes it for an automount point."""
    patched = "import runpy, shoalfs.host.mountinfo as m; m.Mount.is_on_demand = property(lambda one: one.is_shoal)"
    with Held(
        cluster, "killed", program=("-c", f"{patched}; runpy.run_path('{OLD_KERNEL}', run_name='__main__')")
    ) as held:
        (held.point / mnt.name / "f").write_bytes(b"closed")
        os.kill(held.status.server, signal.SIGKILL)
        assert processes.wait_end(held.holder, 60)
        assert failing(os.mkdir, held.point / mnt.name / "_SUCCESS") == errno.ENOTCONN
        assert (mnt / "f").read_bytes() == b"closed"
        cluster.run("umount", held.point, "--state", cluster.state)


@pytest.mark.release
def test_a_dead_mount_that_was_unmounted_is_not_replaced(cluster: Cluster, mnt: Path, held: Held):
    (held.point / mnt.name / "f").write_bytes(b"closed")
    server = processes.identity(held.status.server)
    os.kill(held.holder.pid, signal.SIGSTOP)
    try:
        os.kill(server.pid, signal.SIGKILL)
        mountpoint.unmount(str(held.point), lazy=True)
    finally:
        os.kill(held.holder.pid, signal.SIGCONT)
    assert processes.wait_end(held.holder, 60)
    assert not os.path.ismount(held.point)
    assert ((mnt / "f").read_bytes(), cluster.clients(held.point)) == (b"closed", [])


@pytest.mark.parametrize("earlier_files", [0, 40], ids=["in Python", "in the extension"])
def test_a_write_does_not_take_back_the_rename_of_an_open_file(mnt: Path, held: Held, earlier_files):
    here = held.point / mnt.name
    for number in range(earlier_files):
        (here / str(number)).touch()
    leaked.append(os.open(here / "result.tmp", os.O_WRONLY | os.O_CREAT))
    os.write(leaked[-1], b"42")
    (here / "result.tmp").rename(here / "result")
    os.write(leaked[-1], b"43")
    (here / "later").mkdir()
    held.kill()
    assert (mnt / "later").is_dir()
    assert (mnt / "result").read_bytes() == b"4243"


def draw_call(chance: random.Random, top: Path, files: dict[str, bytes]):
    """Returns a call, and the files after it."""
    name, other = chance.choice(list(files) or [""]), f"{chance.choice('ab')}/{chance.randrange(60)}"
    data = DATA[chance.randrange(1_000) :][: chance.choice((10, 3_000, 3_000, 60_000, 300_000))]
    rest = {key: value for key, value in files.items() if key != name}

    def write(path: str, mode: str) -> None:
        with open(top / path, mode, buffering=0) as file:
            file.write(data)

    calls = [(lambda: write(other, "wb"), files | {other: data})] * 4
    if name:
        calls += [
            (lambda: write(name, "ab"), files | {name: files[name] + data}),
            (lambda: write(name, "r+b"), files | {name: data + files[name][len(data) :]}),
            (lambda: (top / name).rename(top / other), rest | {other: files[name]}),
            (lambda: (top / name).unlink(), rest),
        ]
    return chance.choice(calls)


@pytest.mark.long
@pytest.mark.parametrize("seed", range(int(os.environ.get("SHOAL_SIM_SEEDS", 2))))
def test_a_kill_at_any_time_leaves_all_calls_that_had_returned(cluster: Cluster, mnt: Path, seed: int):
    """Here the timers run. The files of the call in progress may be in any state."""
    chance, before, after = random.Random(seed), {}, {}
    with Held(cluster, "killed", ("close=early", "", "close=commit")[seed % 3], (OLD_KERNEL,)) as held:
        held.has_lost, server = True, held.status.server
        for name in "ab":
            (held.point / mnt.name / name).mkdir()
        top = os.open(held.point / mnt.name, os.O_PATH)  # it stays with the dead mount
        threading.Timer(chance.uniform(0.1, 0.8), os.kill, (server, signal.SIGKILL)).start()
        with pytest.raises(OSError, match=r"not connected|connection abort"):
            while True:
                call, after = draw_call(chance, Path(f"/proc/self/fd/{top}"), before := after)
                call()
        os.close(top)
        held.wait_replaced(server)
    found = {f"{path.parent.name}/{path.name}": path.read_bytes() for path in mnt.glob("*/*")}
    for name in {*before, *after, *found}:
        if before.get(name) == after.get(name):
            assert found.get(name) == before.get(name), name


@pytest.mark.long
def test_the_successor_waits_for_servers_and_is_replaced_in_its_turn(fresh: Cluster, tmp_path: Path):
    fresh.up()
    point = fresh.mount("killed", program=(OLD_KERNEL, PATIENT))
    for top in (tmp_path, point):
        save_new_files(top)
    holder, log = fresh._mounts["killed"], fresh.state / "log/killed.log"
    fresh.kill("chunkserver")
    for count in (1, 2):
        os.kill(server_of(holder.pid), signal.SIGKILL)
        wait_until(lambda: log.read_text().count("committing its last") == count, "a successor runs")  # noqa: B023 - at once
    fresh.up()
    done = shoal("umount", point, "--state", fresh.state)
    assert "not committed yet" not in done.stderr
    fresh._mounts.pop("killed").wait(60)
    assert not os.path.ismount(point), "whether or not a new mount had replaced the dead one"
    assert contents(fresh.point) == contents(tmp_path)


HOARDING = PATIENT.with_name("hoarding_mount.py")


def fill_queue(tops: tuple[Path, Path], seed: str) -> str:
    """Make random calls until the hoarding mount's queue takes no further step. Returns the name of a symlink."""

    def room() -> int:
        return STEPS_MAX - int(value(MOUNT_METRICS, "shoal_mount_pending_steps"))

    calls = QueuedCalls(tops, seed)
    for _ in range(200):  # a call that has needed the leader after all has emptied the queue
        if (left := room()) > 100:
            for _ in range(left // 8):
                calls.call()
        else:
            name = calls.symlink()
            for _ in range(room()):
                name = calls.symlink()
            if room() <= 0:
                return name
    pytest.fail("the queue does not fill up")


def inherited(log: Path) -> list[int]:
    """How many changes each successor has had to commit."""
    return [*map(int, re.findall(r"committing its last (\d+) changes", log.read_text()))]


@pytest.mark.in_ci("server after a batch-0", "leader and server-0")
@pytest.mark.long
@pytest.mark.parametrize("seed", seeds(3, quick=0))
@pytest.mark.parametrize("event", ["server", "server after a batch", "successor after a batch", "leader and server"])
def test_a_successor_commits_a_full_queue(fresh: Cluster, tmp_path: Path, event: str, seed: int):
    """After a batch: the leader has applied it, and the process has not recorded that."""
    fresh.up()
    (model := tmp_path / "model").mkdir()
    with Held(fresh, "killed", f"metrics={MOUNT_METRICS}", (OLD_KERNEL, HOARDING, tmp_path)) as held, fresh.unhung():
        point, server, log = held.point, held.status.server, fresh.state / "log/killed.log"
        last = fill_queue((point, model), f"{event} {seed}")
        if event.endswith("after a batch"):
            (tmp_path / "kill").touch()
        if event == "leader and server":
            fresh.kill("mds")
        if event == "server after a batch":
            with pytest.raises(OSError, match=r"not connected|connection abort"):
                (point / last).unlink()  # it waits for room
        else:
            os.kill(server, signal.SIGKILL)
        if event == "leader and server":
            fresh.up()
        held.wait_replaced(server)
        print("inherited:", counts := inherited(log))
        assert len(counts) == 1 + (event == "successor after a batch")
        applied = STEPS_TOGETHER_MAX * event.endswith("after a batch")  # a successor asks the leader about these first
        assert counts[-1] >= STEPS_MAX - applied
        assert all(count >= STEPS_MAX for count in counts[:-1])
        assert contents(fresh.point) == contents(model)
    fresh.fsck()


@needs_resend
@pytest.mark.long
@pytest.mark.parametrize("seed", seeds(3, quick=0))
def test_programs_go_on_when_a_successor_inherits_a_full_queue(fresh: Cluster, tmp_path: Path, seed: int):
    """The server dies after a batch, while a call waits for room. The metrics have shown the queue full."""
    fresh.up()
    (model := tmp_path / "model").mkdir()
    with Held(fresh, options=f"metrics={MOUNT_METRICS}", program=(HOARDING, tmp_path)) as held:
        last = fill_queue((held.point, model), f"held {seed}")
        (tmp_path / "kill").touch()
        for top in (held.point, model):
            (top / last).unlink()
        held.wait_serving(takeovers=1)
        assert contents(held.point) == contents(fresh.point) == contents(model)
    fresh.fsck()
