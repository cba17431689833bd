"""Quotas of users hold against all ordinary calls, and a full one costs other users nothing. The cluster is of this
file alone, with a default quota of 10 MiB."""

import errno
import itertools
import os
from contextlib import ExitStack

import pytest

from harness.cluster import PATIENT, Cluster, require_fuse
from harness.users import run_as
from harness.waits import sync

pytestmark = [pytest.mark.long, pytest.mark.skipif(os.geteuid() != 0, reason="becoming another user takes root")]

MIB = 1 << 20
UIDS = itertools.count(61_000)


@pytest.fixture(scope="module")
def limited():
    require_fuse()
    with Cluster() as cluster:
        cluster.up()
        operate(cluster, "quota", "set", "--default-user", "--size", "10MiB")
        cluster.login = cluster.mount("login", program=(PATIENT,))
        yield cluster
        cluster.umount("login")
        cluster.fsck()
        cluster.down()


def operate(cluster, *arguments):
    return cluster.run(*arguments, "--state", cluster.state)


def at_home(cluster, uid, work):
    """Run it as this user, in a directory of their own."""
    (home := cluster.login / str(uid)).mkdir(exist_ok=True)
    os.chown(home, uid, uid)
    with ExitStack() as stack:
        stack.callback(os.close, here := os.open(home, os.O_RDONLY))  # the directories above the mount are closed
        return run_as(lambda: os.fchdir(here) or work(), uid, uid)


def until_refused(step, most):
    """The number of steps that succeed, and the error of the next."""
    for number in range(most):
        try:
            step(number)
        except OSError as error:
            return [number, error.errno]
    return [most, 0]


def write(descriptor, size_bytes):
    with open(descriptor, "wb", closefd=False) as file:
        file.write(bytes(size_bytes))
    os.fsync(descriptor)


def removed_first(_, size_bytes=4 * MIB):
    descriptor = os.open("temporary", os.O_RDWR | os.O_CREAT)
    os.unlink("temporary")
    write(descriptor, size_bytes)
    return descriptor


def written_first(_):
    write(os.open("temporary", os.O_RDWR | os.O_CREAT), 4 * MIB)
    os.unlink("temporary")


@pytest.mark.in_ci("trash")
@pytest.mark.parametrize("retention", ["0", "7d"], ids=["no trash", "trash"])
def test_temporary_files_count_while_they_are_open(limited, retention):
    operate(limited, "trash", "retention", retention)
    for way in (removed_first, written_first):
        assert at_home(limited, next(UIDS), lambda way=way: until_refused(way, 10)) == [2, errno.EDQUOT]

    def one_at_a_time(number):
        os.close(removed_first(number, 7 * MIB))

    assert at_home(limited, next(UIDS), lambda: until_refused(one_at_a_time, 5)) == [5, 0]


def test_extended_attributes_count(limited):
    def mark(number):
        os.close(os.open(str(number), os.O_CREAT))
        os.setxattr(str(number), "user.data", bytes(65_536 - len("user.data")))

    assert at_home(limited, next(UIDS), lambda: until_refused(mark, 320)) == [160, errno.EDQUOT]


def test_link_does_not_carry_a_file_into_the_quota_of_a_directory(limited):
    (top := limited.login / "linked").mkdir()
    for name in ("free", "limited"):
        (top / name).mkdir()
    sync(top)
    operate(limited, "quota", "set", top / "limited", "--size", "1TiB")
    for number in range(50):  # so the mount has the leases
        (top / f"free/{number}").write_bytes(b"x"), (top / f"limited/{number}").write_bytes(b"x")
        with pytest.raises(OSError, match=os.strerror(errno.EXDEV)):
            os.link(top / f"free/{number}", top / "limited/link")
    operate(limited, "quota", "remove", top / "limited")


def test_full_quota_costs_another_user_of_the_mount_no_requests(limited):
    full, other, files = next(UIDS), next(UIDS), 200
    operate(limited, "quota", "set", "--user", other, "--size", "1TiB")

    def unpack(name):
        os.mkdir(name)
        for number in range(files):
            with open(f"{name}/{number}", "wb") as file:
                file.write(b"sample" * 200)
        sync(name)

    def fill(number):
        write(os.open(str(number), os.O_WRONLY | os.O_CREAT), MIB)

    assert at_home(limited, full, lambda: until_refused(fill, 20)) == [10, errno.EDQUOT]
    before = limited.counters()
    at_home(limited, other, lambda: unpack("beside"))
    assert limited.counters()["entries"] - before["entries"] < files * 0.4
    assert at_home(limited, full, lambda: until_refused(lambda number: unpack(f"d{number}"), 1)) == [0, errno.EDQUOT]
