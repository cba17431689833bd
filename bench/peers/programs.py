"""What runs on a client's host: ``python programs.py UID``, in the mount. It is a rank as in `cli/bench/rank.py`.

The programs are the workloads of `shoal bench`, and further ones of the same form. This imports nothing of the
benchmark, because the python of another release runs it, too.
"""

import os
import struct
import subprocess
import sys
import threading
import time
from contextlib import AsyncExitStack
from itertools import count as numbers
from pathlib import Path

import shoalfs.cli

shoalfs.cli.__path__.append(str(Path(__file__).parents[2] / "cli"))  # for a release without `shoal bench`

from shoalfs.cli.bench import rank  # noqa: E402
from shoalfs.cli.bench import workloads as w  # noqa: E402
from shoalfs.cli.bench.workloads import BLOB, FILES_PER_DIRECTORY, KIB, MIB, SMALL_BYTES, check  # noqa: E402

BATCH = 256
TEAM = 60_077  # a further group of the user


def data_set(kib, count):
    return [w.sample(kib, number) for number in range(count)]


def stat_files(me, kib, written):
    files = w.share_of_epoch(me, kib, written)
    yield
    assert all(os.stat(path).st_size == size for path, _, size in files)
    yield len(files)


def tiny_path(number):
    """Such a file contains its path."""
    return f"{number // FILES_PER_DIRECTORY:05}/{number:08}.jpg"


def tiny_epoch(me, count):
    paths = [*map(tiny_path, w.shuffled(range(count), 2)[me.number :: me.total])]
    yield
    for path in paths:
        with open(path, "rb") as file:
            assert file.read() == path.encode()
    yield len(paths)


def here_in_cluster():
    """The working directory, as the Python client names it."""
    here = Path.cwd()
    return os.path.normpath("/" / here.relative_to(next(filter(os.path.ismount, (here, *here.parents)))))


def read_many(me, kib, written):
    files, done, top = w.share_of_epoch(me, kib, written), 0, here_in_cluster()
    with shoalfs.connect() as client:
        client.stat("/")
        yield
        for at in me.within(range(0, len(files), BATCH)):
            batch = files[at : at + BATCH]
            for data, file in zip(client.read_many([f"{top}/{file.path}" for file in batch]), batch, strict=True):
                if isinstance(data, Exception):
                    raise data
                check(data, *file)
            done += len(batch)
        yield done


def epoch_loader(me, kib, written):
    from shoalfs.torch import EpochLoader, FileDataset

    files = data_set(kib, *written)
    by_content = {(BLOB[start : start + 16], size): (path, start, size) for path, start, size in files}

    def checked(batch):
        return len([check(data, *by_content[data[:16], len(data)]) for data in batch])

    top = here_in_cluster()
    dataset = FileDataset([f"{top}/{path}" for path, _, _ in files])
    loader = EpochLoader(dataset, 64, num_workers=2, collate_fn=checked, multiprocessing_context="fork")
    yield
    yield sum(me.within(loader))


def read_at_random(me, name, mib):
    """So few reads that they seldom meet what another has fetched."""
    offsets = w.shuffled(range(0, mib * MIB, 4 * KIB), 3)[me.number : 4 * mib : me.total]
    yield
    fd = os.open(f"{name}-0", os.O_RDONLY)
    yield len([check(os.pread(fd, 4 * KIB, at), name, w.place_of(at), 4 * KIB) for at in me.within(offsets)])


def create_names(me, count):
    os.mkdir("names")
    yield
    for number in range(count):
        os.close(os.open(f"names/{number:08}.jpg", os.O_CREAT | os.O_WRONLY))
    yield count


def list_names(me, count):
    yield
    assert sum(1 for _ in os.scandir("names")) == count
    yield count


def append(me, count):
    fd, done = os.open("log", os.O_CREAT | os.O_WRONLY | os.O_APPEND), 0
    yield
    for _ in me.within(range(count)):
        os.write(fd, BLOB[: 4 * KIB])
        os.fsync(fd)
        done += 1
    yield done


def stat_written(me, count):
    os.mkdir("written")
    paths = [Path(f"written/{number}") for number in range(count)]
    for path in paths:
        path.write_bytes(BLOB[: 100 * KIB])
    yield
    assert all(path.stat().st_size == 100 * KIB for path in paths)
    yield count


def command(me, words):
    yield
    subprocess.run(words, check=True, stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL)
    yield 1


def create_for_team(me, directory, **arguments):
    """In a directory that is set-group-id."""
    os.mkdir(directory)
    os.chown(directory, -1, TEAM)
    os.chmod(directory, 0o2775)
    yield from w.create_files(me, directory, **arguments)
    assert os.stat(f"{directory}/0").st_gid == TEAM


def create_with_acl(me, directory, **arguments):
    """After `setfacl -d -m g:TEAM:rwx`. An entry has its tag, permissions and id."""
    entries = [(0x01, 7, -1), (0x04, 5, -1), (0x08, 7, TEAM), (0x10, 7, -1), (0x20, 5, -1)]
    acl = struct.pack("<I", 2) + b"".join(struct.pack("<HHi", *entry) for entry in entries)
    os.mkdir(directory)
    os.setxattr(directory, "system.posix_acl_default", acl)
    yield from w.create_files(me, directory, **arguments)
    assert os.getxattr(f"{directory}/0", "system.posix_acl_access")


def overwrite(me, directory, size, count):
    """Files that it has written before the clock starts: as many as it had time for."""
    for written in w.create_files(me, directory, size, count):
        if written:
            break
    yield from w.create_files(me, directory, size, written, version=1)


def watch(me, directory):
    """As TensorBoard does: list the directory ten times a second, and look at the last files."""
    os.makedirs(directory, exist_ok=True)
    yield
    for _ in me.within(numbers()):
        for name in os.listdir(directory)[-20:]:
            os.stat(f"{directory}/{name}")
        time.sleep(0.1)
    yield 0


def walk(me, top, remove):
    """`find` or `rm -r`, of every directory below ``top`` that is this rank's."""
    parts = [f"{top}/{name}" for name in sorted(os.listdir(top))[me.number :: me.total]]
    return command(me, ["rm", "-r", *parts] if remove else ["find", *parts, "-size", "+1G"])


def probe(me):
    """Creates and syncs small files, each of which needs the leader. Yields when each began, and how long it took."""
    directory, calls = f"probe{os.getpid()}", []
    os.mkdir(directory)
    yield
    for number in me.within(numbers()):
        began_s = time.monotonic()
        with open(f"{directory}/{number}", "wb", buffering=0) as file:
            file.write(BLOB[:SMALL_BYTES])
            os.fsync(file)
        calls.append((began_s, time.monotonic() - began_s))
        time.sleep(0.001)
    yield calls


def crowd(me, directory, sessions, uid, hashed):
    """So many clients, each with its own session, make the calls that the kernel makes on a mount to create a file."""
    import trio

    ready, go, finished, ended = (threading.Event() for _ in range(4))
    counts = []
    path = os.path.relpath(directory, next(filter(os.path.ismount, [Path.cwd(), *Path.cwd().parents])))

    async def create(client, prefix):
        vfs, who = client.shared.vfs, client.user
        parent = (await client.stat(path)).ino
        for number in me.within(numbers()):
            name = (w.hashed_name if hashed else str)(f"{prefix}-{number}").encode()
            for _ in range(2):  # as Linux does for its permission checks
                await vfs.attributes.getattr(parent)
            assert await vfs.lookup_or_none(who, parent, name) is None
            _, handle, _ = await vfs.create(who, parent, name, 0o644, os.O_WRONLY | os.O_CREAT | os.O_TRUNC)
            await vfs.files.write(handle, 0, BLOB[:SMALL_BYTES])
            await vfs.files.flush(handle)
            await vfs.files.release(handle)
        handle = vfs.opendir(who, parent)
        await vfs.fsyncdir(handle)
        vfs.releasedir(handle)
        counts.append(number + 1)

    async def run():
        async with AsyncExitStack() as stack:
            clients = [await stack.enter_async_context(shoalfs.connect_async()) for _ in range(sessions)]
            ready.set()
            await trio.to_thread.run_sync(go.wait)
            async with trio.open_nursery() as nursery:
                for number, client in enumerate(clients):
                    nursery.start_soon(create, client.as_user(uid, uid), f"{me.number}-{number}")
            finished.set()
            await trio.to_thread.run_sync(ended.wait)

    def wait(event):
        while not event.wait(0.1):
            assert loop.is_alive(), "the clients have failed: see above"

    os.makedirs(directory, exist_ok=True)
    os.chown(directory, uid, uid)
    loop = threading.Thread(target=trio.run, args=(run,), daemon=True)
    loop.start()
    wait(ready)
    yield
    go.set()
    wait(finished)
    amounts = yield sum(counts)
    ended.set()
    loop.join()
    assert len(os.listdir(directory)) == sum(amounts)


if __name__ == "__main__":
    if uid := int(sys.argv[1]):
        os.setgroups([TEAM])
        os.setgid(uid)
        os.setuid(uid)
    rank.serve(lambda name: globals().get(name) or getattr(w, name))
