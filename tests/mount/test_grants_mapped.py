"""Mounts whose ids are mapped answer calls by themselves: with as few requests as others, and as the leader would."""

import errno
import fcntl
import hashlib
import os
import signal
import sys
import time
from functools import partial

import pytest

from harness.cluster import COMMAND_S, PATIENT, require_fuse
from harness.daemons.certified import Certified
from harness.faults.held import needs_resend
from harness.users import NOBODY, run_as
from harness.waits import until_leased, wait_until
from shoalfs.fs.holder import status
from shoalfs.host import snapshot_attribute
from shoalfs.host.state_dir import StateDir

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="becoming another user takes root")

CALLS = 40
SMALL = bytes(3_000)
TEAM = 1500
BATCHED = 0.5  # reads or log entries for each call; without leases each call takes at least one
# For each directory the options of its grant, and what the machine's root, its user 1000 and the team are stored as.
GRANTS = {
    "squash": (["--squash", "root"], NOBODY, 1000, TEAM),
    "ranges": (["--uids", "1000-1999:501000"], NOBODY, 501_000, 501_500),
    "all": (["--uids", "0-65535:100000"], 100_000, 101_000, 101_500),
}


@pytest.fixture(scope="module")
def site():
    """``whole``: an operator's mount. ``here`` and ``there``: two mounts of one machine with all these grants."""
    require_fuse()
    with Certified() as site:
        site.whole, site.name = site.mount("admin"), site.machine()
        for kind, (options, *_) in GRANTS.items():
            (site.whole / kind).mkdir()
            (site.whole / kind).chmod(0o777)
            site.allow(site.name, "/" if kind == "squash" else f"/{kind}", *options)
        site.here, site.there = (site.mount(site.name) for _ in range(2))
        yield site
        for point in (site.here, site.there, site.whole):
            site.umount(point)
        assert "are lost" not in site.logs()
        site.run("fsck")


def as_user(uid, function, *arguments):
    return run_as(partial(function, *arguments), uid, uid, [TEAM] if uid else [])


def code(function, *arguments):
    try:
        function(*arguments)
    except OSError as error:
        return error.errno
    return 0


def sync(directory):
    """Without O_NOATIME, which only its owner may use."""
    fd = os.open(directory, os.O_RDONLY)
    os.fsync(fd)
    os.close(fd)


def put(path, data=SMALL, flags=os.O_TRUNC, *, syncs=False):
    fd = os.open(path, os.O_WRONLY | os.O_CREAT | flags, 0o600)
    os.write(fd, data)
    if syncs:
        os.fsync(fd)
    os.close(fd)
    return path


def lock_file(path):
    with open(path, "w") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        os.unlink(path)


NAMES = [hashlib.sha256(b"%d" % number).hexdigest() for number in range(CALLS)]
# A call for each name, in one directory on two mounts; whether the name exists; its reads and log entries, at most.
ROWS = {
    "create": (lambda a, b, n: put(a / n), False, 0, 0),
    "create 110 KiB": (lambda a, b, n: put(a / n, bytes(110 << 10)), False, 0, 0),
    "create in new directories": (lambda a, b, n: ((a / n).mkdir(), put(a / n / n)), False, 0, 0),
    "create and fsync": (lambda a, b, n: put(a / n, syncs=True), False, 1, 1),
    "replace by rename": (lambda a, b, n: put(a / f"{n}.tmp").rename(a / n), True, 0, 0),
    "overwrite": (lambda a, b, n: put(a / n), True, 0, 0),
    "open, append, close": (lambda a, b, n: put(a / "log", b"line", os.O_APPEND), False, 0, 0),
    "append and fsync": (lambda a, b, n: put(a / "log", b"line", os.O_APPEND, syncs=True), False, 2, 1),
    "lock file": (lambda a, b, n: lock_file(a / n), False, 0, 0),
    "set an extended attribute": (lambda a, b, n: os.setxattr(a / n, "user.tag", b"x"), True, 0, 0),
    "remove": (lambda a, b, n: (a / n).unlink(), True, 0, 0),
    "create here, read there": (lambda a, b, n: (put(a / n), (b / n).read_bytes()), False, 10, 1),
    "create on two mounts in turn": (lambda a, b, n: (put(a / n), put(b / n[1:])), False, 20, 3),
    "append on two mounts": (lambda a, b, n: [put(at / "log", b"line", os.O_APPEND) for at in (a, b)], False, 10, 2),
}


def cost(site, here, there, uid, row):
    """Reads and log entries for each call."""
    call, exists, *_ = ROWS[row]

    def prepare():
        here.mkdir(0o700)
        until_leased(here.parent)
        until_leased(here)
        for name in NAMES if exists else ():
            put(here / name)
        sync(here)

    def work():
        for name in NAMES:
            call(here, there, name)
        sync(here)

    as_user(uid, prepare)
    before = site.counters()
    as_user(uid, work)
    after = site.counters()
    reads, periodic, entries = ((after[what] - before[what]) / CALLS for what in ("reads", "periodic", "entries"))
    return reads - periodic, entries


@pytest.fixture(scope="module")
def patient(site):
    """Two more mounts of that machine."""
    points = [site.mount(site.name, program=(sys.executable, PATIENT)) for _ in range(2)]
    yield points
    for point in points:
        site.umount(point)


@pytest.mark.release
@pytest.mark.parametrize(("kind", "uid"), [("squash", 0), ("ranges", 1000)])
def test_ordinary_calls_in_a_private_directory_need_few_requests(site, patient, kind, uid):
    costly = {}
    for row, (_, _, reads_max, entries_max) in ROWS.items():
        reads, entries = cost(site, *(point / kind / row for point in patient), uid, row)
        if reads > reads_max + BATCHED or entries > entries_max + BATCHED:
            costly[row] = reads, entries
    assert not costly


def described(top):
    found = {str(path.relative_to(top)): path.lstat() for path in top.rglob("*")}
    return {name: [*one[:2], *one[3:7], one.st_mtime_ns] for name, one in found.items()}


@pytest.mark.in_ci("squash-0", "ranges-1000", "all-1000")
@pytest.mark.parametrize("uid", [0, 1000])
@pytest.mark.parametrize("kind", GRANTS)
def test_attributes_before_the_commit_are_those_after_it(site, kind, uid):
    """The user may create files only through a supplementary group."""
    _, root, user, team = GRANTS[kind]
    stored, here, there = (point / kind / f"attributes of {uid}" for point in (site.whole, site.here, site.there))
    stored.mkdir()
    until_leased(stored)  # earlier tests have made its parent contended
    os.chown(stored, 7, team)
    stored.chmod(0o775 if uid else 0o1777)

    def work():
        seen = []
        for name in NAMES[:20]:
            with open(put(here / name), "rb") as file, open(here / f"{name}.open", "wb") as new:
                seen += [os.fstat(one.fileno())[4:6] for one in (file, new)]
                os.fchmod(new.fileno(), 0o640)
                os.utime(new.fileno(), (1, 2))
            (here / f"{name}.d").mkdir()
            (here / f"{name}.d/link").symlink_to(name)
            os.chown(here / name, -1, TEAM if uid else -1)
        put(here / NAMES[0], b"")
        before = described(here)
        sync(here)
        return seen, before

    seen, before = as_user(uid, work)
    assert {tuple(one) for one in seen} == {(uid, uid) if uid or kind == "all" else (NOBODY, NOBODY)}
    assert before == described(here) == described(there)
    assert {one.lstat().st_uid for one in stored.rglob("*")} == {user if uid else root}


@pytest.mark.in_ci("squash")
@pytest.mark.parametrize("kind", ["squash", "all"])
def test_call_that_the_leader_would_refuse_fails_under_leases_too(site, kind):
    """The kernel allows root all of them, while the mount holds the leases for another user."""
    top = site.here / kind / "refusals"
    own, sticky = top / "own", top / "sticky"

    def fill(name):
        for directory in (own, sticky):
            for number in range(10):
                put(directory / f"{name}{number}")

    def prepare():
        own.mkdir(0o755, parents=True)
        sticky.mkdir()
        sticky.chmod(0o1777)

    as_user(1000, prepare)
    calls = [
        (errno.EACCES, lambda n: put(own / f"{n}new")),
        (errno.EACCES, lambda n: (own / f"{n}new").mkdir()),
        (errno.EACCES, lambda n: (own / f"{n}new").symlink_to("x")),
        (errno.EACCES, lambda n: os.link(own / f"{n}9", own / f"{n}new")),
        (errno.EACCES, lambda n: (own / f"{n}9").unlink()),
        (errno.EACCES, lambda n: (own / f"{n}9").rename(own / f"{n}new")),
        (errno.EPERM, lambda n: (sticky / f"{n}9").unlink()),
        (errno.EPERM, lambda n: (sticky / f"{n}9").rename(sticky / f"{n}new")),
        (errno.EPERM, lambda n: put(sticky / f"{n}new").rename(sticky / f"{n}9")),
        (errno.EPERM, lambda n: os.chown(put(sticky / f"{n}new"), 1000, -1)),
        (errno.EPERM, lambda n: (sticky / f"{n}9").chmod(0o666)),
        (errno.EPERM, lambda n: own.chmod(0o777)),
        (errno.EPERM, lambda n: os.utime(sticky / f"{n}9", (1, 2))),
        (errno.EACCES, lambda n: os.setxattr(sticky / f"{n}9", "user.a", b"b")),
        (errno.EACCES, lambda n: put(sticky / f"{n}9", b"x", 0)),
        (errno.EACCES, lambda n: (sticky / f"{n}9").read_bytes()),
    ]
    for number, (expected, call) in enumerate(calls):
        as_user(1000, fill, f"{number}-")
        assert code(call, f"{number}-") == expected, number
    sync(sticky)
    assert described(top) == described(site.there / kind / "refusals")


@pytest.mark.in_ci("ranges")
@pytest.mark.parametrize("kind", ["ranges", "all"])
def test_user_outside_the_ranges_changes_own_files_and_no_others(site, kind):
    stored, here = (point / kind / "outsiders" for point in (site.whole, site.here))
    outsider, foreign = 70_000, here / "foreign"
    stored.mkdir()
    stored.chmod(0o1777)
    os.chown(put(stored / "foreign"), 7, GRANTS[kind][3])  # shown as NOBODY's, too
    (stored / "closed").mkdir(0o700)
    assert not as_user(1000, code, put, here / "mapped")

    def create():
        (here / "own").mkdir(0o700)
        return [put(here / name).stat().st_uid for name in ("sticky", *(f"own/{name}" for name in NAMES))]

    def change():
        (here / "sticky").unlink()
        for name in NAMES:
            os.utime(here / "own" / name, (1, 2))
            put(here / "own" / name, b"more", os.O_APPEND).chmod(0o400)
        sync(here / "own")
        refused = [code(call, one) for one in (foreign, here / "mapped") for call in (put, os.unlink)]
        return [*refused, code(os.listdir, here / "closed"), code(foreign.read_bytes), foreign.stat().st_uid]

    assert as_user(outsider, create) == [outsider] * (CALLS + 1)
    assert len(described(stored)) == CALLS + 5  # recalls all leases
    assert {one.stat().st_uid for one in here.iterdir()} == {NOBODY, 1000, outsider}  # as root
    assert as_user(outsider, change) == [errno.EACCES, errno.EPERM] * 2 + [errno.EACCES, errno.EACCES, NOBODY]
    assert as_user(1000, code, os.listdir, here / "own") == errno.EACCES
    assert {(one.stat().st_uid, one.stat().st_mode) for one in (stored / "own").iterdir()} == {(NOBODY, 0o100400)}


@pytest.mark.release
@pytest.mark.parametrize("grants", ["differ", "one"])
def test_outsider_changes_own_files_that_were_loaded_in_bulk(site, grants):
    point = site.there
    if grants == "one":
        site.allow(name := site.machine(), "/", *GRANTS["ranges"][0])
        point = site.mount(name)
    stored, there = (one / "ranges" / grants for one in (site.whole, point))
    names = [str(number) for number in range(4 * CALLS)]
    stored.mkdir(0o777)
    for number, name in enumerate(names):
        os.chown(put(stored / name), 7 if number % 2 else NOBODY, 7)
        (stored / name).chmod(0o644)
    os.chown(stored, NOBODY, NOBODY)

    def work():
        assert all((there / name).read_bytes() == SMALL for name in names[CALLS:])
        return [code(os.chmod, there / name, 0o600) for name in names]

    assert as_user(3000, work) == [0, errno.EPERM] * 2 * CALLS
    if point != site.there:
        site.umount(point)


def test_private_files_are_loaded_in_bulk_for_a_user_and_not_for_root(site):
    stored, here = (point / "squash/loaded" for point in (site.whole, site.here))
    names = [str(number) for number in range(4 * CALLS)]
    stored.mkdir()
    for name in names:
        os.chown(put(stored / name), 1000, 1000)
    os.chown(stored, 1000, 1000)
    stored.chmod(0o711)
    put(stored / "of root")
    time.sleep(0.2)  # a mount that has created a file within 0.1 s counts as busy, and keeps its directory from readers
    before = site.counters()
    assert as_user(1000, lambda: all((here / name).read_bytes() == SMALL for name in names[CALLS:]))
    after = site.counters()
    assert after["reads"] - before["reads"] - (after["periodic"] - before["periodic"]) < 3 * CALLS
    assert {code((here / name).read_bytes) for name in (*names[::10], "of root")} == {errno.EACCES}
    assert code(os.listdir, here) == errno.EACCES


@pytest.mark.release
def test_grants_that_are_added_hold_for_a_running_mount(site):
    name = site.machine()
    for directory in ("first", "read-only", "late"):
        (site.whole / directory).mkdir()
        (site.whole / directory).chmod(0o777)
    put(site.whole / "read-only/file").chmod(0o666)
    site.allow(name, "/first")
    site.allow(name, "/read-only", "--read-only")
    point = site.mount(name)
    for _ in range(3):
        assert (point / "read-only/file").read_bytes() == SMALL
        assert code(os.open, point / "read-only/file", os.O_WRONLY) == code(put, point / "read-only/new") == errno.EROFS
    assert site.allow(name, "/late", "--squash", "root")["sessions_ended"] == 0
    for directory, owner in (("late", NOBODY), ("first", 0)):
        assert {put(point / directory / one).stat().st_uid for one in NAMES[:20]} == {owner}
        sync(point / directory)
        assert {path.stat().st_uid for path in (site.whole / directory).iterdir()} == {owner}
    site.umount(point)


@needs_resend
def test_successor_under_a_holder_commits_files_for_their_mapped_creator(site):
    """The user may create files only through a supplementary group, which the native extension does not know."""
    stored = site.whole / "ranges/held"
    stored.mkdir()
    os.chown(stored, 7, GRANTS["ranges"][3])
    stored.chmod(0o775)
    point = site.mount(site.name, "subdir=/ranges/held,holder")
    state = status.path_of(StateDir(str(site.root / f"{site.name}-state")).session_file(str(point)))
    wait_until(lambda: getattr(status.read(state), "serving", False), "the holder has a server", COMMAND_S)
    server = status.read(state).server

    def work():
        os.setgroups([TEAM])
        os.setresgid(1000, 1000, 0)
        os.setresuid(1000, 1000, 0)
        for name in NAMES:
            put(point / name)
            time.sleep(0.005 * (name in NAMES[:20]))  # until the extension has the directory, and inode numbers
        os.seteuid(0)
        os.kill(server, signal.SIGKILL)

    run_as(work, 0, 0)
    as_user(1000, sync, point)
    found = {path.name: (path.stat().st_uid, path.read_bytes()) for path in stored.iterdir()}
    assert found == dict.fromkeys(NAMES, (501_000, SMALL))
    site.umount(point)


def test_steps_of_a_mapped_mount_survive_a_new_leader(site):
    top = site.here / "ranges/restart"

    def fill(names):
        top.mkdir(0o700, exist_ok=True)
        for name in names:
            put(top / name)

    as_user(1000, fill, NAMES[:30])
    site.restart("mds")
    as_user(1000, fill, NAMES[30:])
    as_user(1000, sync, top)
    owners = {path.name: path.stat().st_uid for path in (site.whole / "ranges/restart").iterdir()}
    assert owners == dict.fromkeys(NAMES, 501_000)
    site.wait_up()


def test_snapshots_belong_to_the_mapped_user_under_one_grant(site):
    def names(directory, **request):
        listing = snapshot_attribute.ask(str(directory), "snapshot", snapshot_attribute.Request(**request))
        return [one.name for one in listing.snapshots]

    own, other = site.here / "ranges/snapshotted", site.here / "squash/snapshotted"
    as_user(1000, os.mkdir, own)
    assert as_user(1000, partial(names, own, take="s")) == ["s~501000"]
    as_user(501_000, os.mkdir, other)  # the same stored id, under another grant
    assert as_user(501_000, partial(names, other, remove=("s",))) == []
    with pytest.raises(AssertionError, match="is not yours"):
        as_user(0, partial(names, own, take="t"))
    assert as_user(1000, names, own) == ["s~501000"]
    assert as_user(1000, partial(names, own, remove=("s",))) == []
