"""The list of lost changes: its bounds, its paths, and who sees what."""

import errno
import os
import stat
from types import SimpleNamespace
from unittest.mock import Mock

import msgspec
import pytest

from shoalfs.base.errors import PosixError
from shoalfs.base.job_names import container_of
from shoalfs.base.limits import LOSSES_BYTES_MAX, LOSSES_OF_USER_MAX
from shoalfs.fs.base.loss_fence import ANY_USER, LossFence
from shoalfs.fs.base.loss_list import Call, Change, LossList, Place
from shoalfs.fs.fuse.loss_paths import LossPaths
from shoalfs.fs.fuse.user_reports import UserReports
from shoalfs.fs.handover.losses import KeptLosses
from shoalfs.fs.handover.records import Records
from shoalfs.host.mount_attributes import ACKNOWLEDGE, LOSSES, LossPage
from shoalfs.mds import messages as m
from shoalfs.process import system

ALICE, BOB = os.geteuid() + 1, os.geteuid() + 2
TOP, HOME, LINKED, REMOVED = 1, 2, 3, 4
LAB = 2_000
FAR = 5_000  # the last of as many entries of HOME
POD = "0f0e0d0c-1111-2222-3333-444455556666"


def created(uid, name=b"part", directory=HOME):
    return Change((uid,), Call.CREATE, (Place((directory,), (name,)),))


def written(ino, *users):
    return Change(users, Call.WRITE, (Place((ino,)),))


def user(uid):
    return m.Credentials(uid, uid, (LAB,), is_checked=True)


class Mount:
    """With nothing cached, before a leader that lets only Alice list her home."""

    def __init__(self, top=TOP, home_mode=0o700):
        self.home_mode = home_mode
        self.losses, self.fence, self.lost_locks = LossList(), Mock(LossFence), Mock()
        self.fence.names.return_value = self.fence.acknowledge.return_value = ()
        outages = SimpleNamespace(is_leader_away=False)
        core = SimpleNamespace(
            session=SimpleNamespace(ask=self.ask, renew_soon=lambda: None, outages=outages, lost_locks=self.lost_locks),
            cache=SimpleNamespace(inode=lambda ino: None, names=lambda directory: {}),
            files=SimpleNamespace(fence=self.fence, losses=self.losses),
        )
        self.paths = LossPaths(core, self.losses, top, "/mnt")
        self.reports = UserReports(SimpleNamespace(core=core), top, limits_of=None)

    def inode(self, ino):
        mode, parent = (stat.S_IFDIR, TOP) if ino in (TOP, HOME) else (stat.S_IFREG, HOME)
        mode |= self.home_mode if ino == HOME else 0o755
        return m.Inode(ino, mode, 1 + (ino in (HOME, LINKED)), ALICE, LAB, *[0] * 9, parent=parent)

    async def ask(self, method, request):
        if request.ino == REMOVED:
            raise PosixError(errno.ESTALE)
        if method is m.GETATTR:
            return SimpleNamespace(inode=self.inode(request.ino))
        if request.ino == HOME and request.who.uid != ALICE:
            raise PosixError(errno.EACCES)
        inos = [HOME] if request.ino == TOP else range(max(request.cookie, HOME) + 1, FAR + 1)[: request.count]
        entries = [SimpleNamespace(name=b"n%d" % ino, inode=self.inode(ino), cookie=ino) for ino in inos]
        return SimpleNamespace(entries=entries, eof=not entries)

    async def page(self, uid, directory=TOP, after=0):
        value = await self.reports.get(user(uid), directory, b"%s.%d" % (LOSSES, after))
        assert len(value) <= 65_536
        return msgspec.msgpack.decode(value, type=LossPage)

    async def seen(self, uid, directory=TOP):
        return [path for change in (await self.page(uid, directory)).changes for path in change.paths]

    async def acknowledge(self, uid, last, directory=TOP):
        return msgspec.json.decode(await self.reports.get(user(uid), directory, b"%s.%d" % (ACKNOWLEDGE, last)))


async def test_paths_are_found_in_large_and_private_directories_and_shown_only_to_their_users(caplog):
    mount = Mount()
    mount.losses.add([written(FAR, ALICE), written(FAR, ALICE), written(LINKED, ALICE)])
    mount.losses.add([created(BOB, directory=REMOVED), created(ANY_USER, b"whose", TOP)])
    assert (await mount.page(ALICE)).is_searching
    await mount.paths.finish()
    assert await mount.seen(ALICE) == [b"/n2/n5000", b"#3"]
    assert await mount.seen(BOB) == [b"#4/part"]
    assert await mount.seen(0) == [b"/n2/n5000", b"/n2/n3", b"#4/part", b"/whose"]
    assert await mount.seen(0, HOME) == [b"/n5000", b"/n3"]
    assert f"lost: write by user {ALICE}: /mnt/n2/n5000" in caplog.messages


@pytest.mark.parametrize(
    ("mode", "expected"), [(0o700, b"#5000/part"), (0o711, b"/n2/#5000/part"), (0o750, b"/n2/n5000/part")]
)
async def test_path_of_a_loss_has_no_name_that_its_user_could_not_list(mode, expected):
    mount = Mount(home_mode=mode)
    mount.losses.add([created(BOB, directory=FAR), created(ALICE, directory=FAR)])
    await mount.paths.finish()
    assert await mount.seen(BOB) == [expected]
    assert await mount.seen(BOB, FAR) == [b"/part"]
    assert await mount.seen(0) == [b"/n2/n5000/part"] * 2


async def test_a_loss_that_the_user_has_not_seen_is_not_acknowledged():
    mount = Mount()
    mount.losses.add([created(ALICE), created(BOB)])
    seen = await mount.page(ALICE)
    mount.losses.add([created(ALICE, b"later")])
    await mount.paths.finish()
    assert not await mount.acknowledge(ALICE, seen.last)
    assert await mount.acknowledge(BOB, seen.last)
    assert [loss.uid for loss in mount.losses] == [ALICE, ALICE]


@pytest.mark.parametrize("uid", [0, ALICE])
async def test_a_container_lifts_no_fence_while_there_are_losses_that_it_cannot_see(uid):
    mount = Mount()
    mount.losses.add([created(ALICE), created(ALICE, b"of another container", TOP)])
    await mount.paths.finish()
    await mount.acknowledge(uid, mount.losses.last, HOME)
    await mount.reports.get(user(uid), HOME, ACKNOWLEDGE)
    assert await mount.seen(uid) == [b"/of another container"]
    assert not mount.fence.acknowledge.called
    assert not mount.lost_locks.acknowledge.called
    await mount.acknowledge(uid, mount.losses.last)
    mount.fence.acknowledge.assert_called_once_with(uid)
    assert mount.lost_locks.acknowledge.called == (uid == 0)


async def test_a_mount_of_a_subdirectory_shows_no_name_outside_of_it():
    volume = FAR + 1
    mount = Mount(volume)
    mount.losses.add([written(FAR, ALICE), created(ALICE)])  # both were moved out of the volume
    await mount.paths.finish()
    assert await mount.seen(0, volume) == await mount.seen(ALICE, volume) == [b"#5000", b"#2/part"]


async def test_pages_have_all_changes_of_a_long_list():
    mount, names = Mount(), [b"%0250d" % number for number in range(400)]
    mount.losses.add(created(ALICE, name, TOP) for name in names)
    changes = list((page := await mount.page(ALICE)).changes)
    while page.has_more:
        changes += (page := await mount.page(ALICE, after=changes[-1].number)).changes
    assert [change.paths for change in changes] == [(b"/" + name,) for name in names]


@pytest.mark.parametrize(
    ("name", "count"), [(b"short", LOSSES_OF_USER_MAX + 5), (bytes(4_000), 4_000)], ids=["many", "long"]
)
def test_a_user_with_many_losses_displaces_only_their_own_and_a_successor_has_the_same(name, count):
    records = Records(fd := system.memory_file("records"))
    losses = LossList(records=KeptLosses(records))
    losses.add([created(BOB)])
    losses.add([created(ALICE, name)] * count)
    successor = LossList(records=KeptLosses(records))
    records.close()
    os.close(fd)
    assert list(successor) == list(losses)
    assert successor.count == count + 1
    assert successor.left_out.keys() == {ALICE}
    assert sum(loss.cost_bytes for loss in successor) <= LOSSES_BYTES_MAX


@pytest.mark.parametrize(
    ("cgroup", "container"),
    [
        (f"0::/kubepods/burstable/pod{POD}/abc/inner\n", "abc"),
        (f"0::/../../kubepods-pod{POD.replace('-', '_')}.slice/cri-containerd-abc.scope\n", "cri-containerd-abc.scope"),
        (f"5:cpu:/kubepods-pod{POD.replace('-', '_')}.slice:cri-containerd:abc\n0::/\n", "cri-containerd:abc"),
        (f"5:cpu:/kubepods/pod{POD}\n0::/other\n", ""),
        (f"0::/kubepods/pod{POD}/abc/slurmstepd.scope/job_7\n", ""),
    ],
)
def test_a_container_is_the_cgroup_below_that_of_its_pod(cgroup, container):
    assert container_of(cgroup.encode()) == container
