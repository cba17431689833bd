"""What the specification demands of the node service, over the driver's socket and with real mounts."""

import errno
import itertools
import os
import shutil
import signal
import subprocess
from concurrent.futures import ThreadPoolExecutor

import pytest

from harness.cluster import COMMAND_S
from harness.frozen import freeze, require_erofs
from harness.kubernetes.csi import BLOCK, SHARED, capability, refused, site_of
from harness.waits import wait_until
from shoalfs.csi import bind_mounts
from shoalfs.csi import messages as m
from shoalfs.host import processes
from shoalfs.host.state_dir import StateDir

MIB = 1 << 20
_numbers = itertools.count()


@pytest.fixture(scope="module")
def site(session_cluster):
    with site_of(session_cluster) as site:
        yield site


@pytest.fixture(scope="module")
def csi(site):
    with site.mounter() as mounter, site.driver("--mounter", f"unix://{mounter.path}") as driver:
        yield driver
        assert "Traceback" not in driver.log.read_text() + mounter.log.read_text()


@pytest.fixture
def volume(csi) -> str:
    return csi.create(f"pvc-{next(_numbers)}")


@pytest.fixture(scope="module")
def staged(site, csi):
    """A volume and where it is staged, for tests that leave it so."""
    volume, point = csi.create("staged"), site.staging()
    csi.stage(volume, point)
    return volume, point


@pytest.fixture
def target(site, csi, staged):
    path = site.target()
    yield path
    csi.unpublish(staged[0], path)


def assert_read_only(directory) -> None:
    with pytest.raises(OSError, match=os.strerror(errno.EROFS)):
        (directory / "new").touch()


def test_the_node_says_who_it_is_and_what_it_can(csi):
    assert csi(m.NODE_INFO).node_id == "node-1"
    assert {feature.rpc.value for feature in csi(m.NODE_FEATURES).capabilities} == {1, 2, 4, 5, 7}
    with refused("UNIMPLEMENTED"):
        csi.send("/csi.v1.Node/NodeExpandVolume", b"")


def test_every_step_can_be_repeated_and_the_last_leaves_nothing(site, csi, volume):
    point, targets = site.staging(), [site.target() for _ in range(4)]
    before = set(site.state.rglob("*.*"))
    for _ in range(2):
        csi.stage(volume, point)
        assert site.mounted(point) == [str(point)]
    started = site.mount_processes(point)
    with ThreadPoolExecutor(8) as threads:
        list(threads.map(lambda target: csi.publish(volume, point, target), targets * 2))
    assert [site.mounted(target) for target in targets] == [[str(target)] for target in targets]
    assert site.mount_processes(point) == started, "one mount for all pods"
    (targets[0] / "file").write_bytes(b"x" * 100_000)
    assert (targets[1] / "file").read_bytes() == b"x" * 100_000
    with refused("FAILED_PRECONDITION", "is published"):
        csi.unstage(volume, point)
    for target in targets * 2:
        csi.unpublish(volume, target)
        assert not target.exists()
    for _ in range(2):
        csi.unstage(volume, point)
        assert os.listdir(point) == []
    assert (site.files(volume) / "file").read_bytes() == b"x" * 100_000
    wait_until(lambda: not site.mount_processes(point), "the mount's process has ended")
    assert set(site.state.rglob("*.*")) <= before


@pytest.mark.essential
def test_a_pod_of_any_user_can_write(site, staged, csi, target):
    csi.publish(*staged, target)
    subprocess.run(["sh", "-c", "echo data >file"], cwd=target, user=1234, group=1234, extra_groups=[], check=True)
    written = site.files(staged[0]) / "file"
    assert (written.stat().st_uid, written.read_text()) == (1234, "data\n")


def test_statistics_count_the_files_of_the_volume_alone(site, staged, csi):
    def counted() -> bool:
        return csi(m.STATS, staged[0], str(staged[1])).usage[1].used == len(list(staged[1].rglob("*")))

    (staged[1] / "counted").touch()
    wait_until(counted, "the used inodes are those of the volume")


@pytest.mark.in_ci("holder")
@pytest.mark.parametrize("flags", [(), ("noholder",)], ids=["holder", "noholder"])
def test_unstage_commits_and_ends_a_mount_that_another_pod_has_copied(site, csi, volume, flags):
    point = site.staging()
    csi.stage(volume, point, capability(5, *flags))
    started = site.mount_processes(point)
    copy = os.open(point, os.O_PATH)
    tree = bind_mounts._call("", bind_mounts._OPEN_TREE, copy, b"", 1 | bind_mounts._AT_EMPTY_PATH | os.O_CLOEXEC)
    os.close(copy)
    try:  # ``tree`` is a mount of the volume that is attached nowhere, so no unmount reaches it
        for number in range(20):
            (point / f"{number}").write_text("closed")
        csi.unstage(volume, point)
        assert all(processes.wait_end(process, COMMAND_S) for process in started)
    finally:
        os.close(tree)
    assert [file.read_text() for file in site.files(volume).iterdir()] == ["closed"] * 20
    assert str(point) not in site.cluster.run("session", "list", "--state", site.cluster.state, "-o", "json")


@pytest.mark.release
def test_second_mounter_waits_until_the_first_has_no_volume(session_cluster):
    with site_of(session_cluster) as site, site.mounter() as first:
        volume, point, second = site.root, site.staging(), site.mounter()
        site.files(volume).mkdir(parents=True)
        first(m.MOUNT, volume, str(point))
        first.process.terminate()
        second.launch()
        for line in ("drain the node", "an earlier mounter"):
            wait_until(lambda line=line: line in first.log.read_text(), f"they log {line}", COMMAND_S)
        with open(StateDir(str(site.state)).mount_log(str(point)), "a") as log:
            print("2026-01-01 00:00:00,000 ERROR shoal.fs: uncommitted writes are lost", file=log)
        first(m.UNMOUNT, volume, str(point))
        assert first.process.wait(COMMAND_S) == 0
        assert "uncommitted writes are lost" in first.log.read_text(), "errors outlast the mount's own log"
        second.wait_answers()
        second.stop()


@pytest.mark.parametrize(
    ("wanted", "readonly"),
    [(SHARED, True), (capability(m.Mode.MULTI_NODE_READER_ONLY), False), (capability(5, "ro"), False)],
)
def test_read_only_holds_for_one_pod_and_not_for_the_others(staged, csi, target, wanted, readonly):
    csi.publish(*staged, target, wanted, readonly)
    assert_read_only(target)
    (staged[1] / "written").write_text("by another pod")
    assert (target / "written").read_text() == "by another pod"
    with refused("ALREADY_EXISTS"):
        csi.publish(*staged, target)
    assert_read_only(target)


def test_a_directory_that_exists_is_staged_for_readers_with_options(site, csi):
    dataset, point, target = f"{os.path.dirname(site.root)}/data set é", site.staging(), site.target()
    site.files(dataset).mkdir(parents=True)
    (site.files(dataset) / "sample").write_text("cat")
    readers = capability(m.Mode.MULTI_NODE_READER_ONLY, "nolock,noexec", "cache-bytes=32MiB", fs_type="shoalfs")
    csi.stage(dataset, point, readers)
    with refused("FAILED_PRECONDITION", "readers only"):
        csi.publish(dataset, point, target)
    csi.publish(dataset, point, target, readers)
    assert (target / "sample").read_text() == "cat"
    assert os.statvfs(target).f_flag & os.ST_NOEXEC
    assert_read_only(point)
    assert_read_only(target)
    csi.unpublish(dataset, target)
    csi.unstage(dataset, point)
    assert site.mounted(point) == []


@pytest.mark.parametrize("mode", m.Mode, ids=lambda mode: mode.name)
def test_a_second_pod_gets_the_volume_if_the_mode_allows(site, staged, csi, target, mode):
    second = site.target()
    csi.publish(*staged, target, capability(mode))
    if mode.name.startswith("MULTI") or mode is m.Mode.SINGLE_NODE_MULTI_WRITER:
        csi.publish(*staged, second, capability(mode), True)
    else:
        for wanted in (capability(mode), SHARED):
            with refused("FAILED_PRECONDITION", "one pod at a time"):
                csi.publish(*staged, second, wanted)
        csi.unpublish(staged[0], target)
        csi.publish(*staged, second, capability(mode))
    csi.unpublish(staged[0], second)


def test_sub_path_shows_one_directory_and_follows_no_symlink(site, staged, csi, target):
    volume, point = staged
    (point / "sub/dir").mkdir(parents=True)
    (point / "sub/dir/file").touch()
    (point / "out").symlink_to(site.directory)
    for path in ("out", "out/socket", "missing", "sub/dir/file"):
        with refused("FAILED_PRECONDITION", "subPath"):
            csi.publish(volume, point, target, subPath=path)
        assert not target.exists()
    for path in ("..", "sub/../..", "/sub", "sub\0"):
        with refused("INVALID_ARGUMENT", "subPath"):
            csi.publish(volume, point, target, subPath=path)
    csi.publish(volume, point, target, subPath="sub/dir")
    assert os.listdir(target) == ["file"]
    with refused("ALREADY_EXISTS"):
        csi.publish(volume, point, target, subPath="sub")


def test_paths_may_be_long_and_behind_symlinks(site, csi, volume):
    deep = site.staging().joinpath(*["d" * 200] * 10)
    (deep / "staging").mkdir(parents=True)
    link = site.target()
    link.symlink_to(deep)
    for _ in range(2):
        csi.stage(volume, link / "staging")
        csi.publish(volume, link / "staging", f"{link}/target/")
    assert site.mounted(deep) == [f"{deep}/staging", f"{deep}/target"]
    csi.unpublish(volume, link / "target")
    csi.unstage(volume, link / "staging")
    assert site.mounted(deep) == []


def test_stage_refuses_what_does_not_fit_the_staged_volume(site, staged, csi, volume):
    for wanted in (capability(m.Mode.MULTI_NODE_READER_ONLY), capability(5, "noatime")):
        with refused("ALREADY_EXISTS"):
            csi.stage(*staged, wanted)
    with refused("ALREADY_EXISTS", "another filesystem is mounted there"):
        csi.stage(volume, staged[1])
    with refused("FAILED_PRECONDITION", "is staged at"):
        csi.stage(staged[0], site.staging())


def test_calls_about_one_volume_leave_another_alone(staged, csi, volume, target):
    csi.publish(*staged, target)
    csi.unpublish(volume, target)
    csi.unstage(volume, staged[1])
    with refused("NOT_FOUND"):
        csi(m.STATS, volume, str(target))
    assert os.path.ismount(target)
    assert os.path.ismount(staged[1])


def test_unpublish_removes_no_file(site, csi, volume):
    target = site.target()
    target.mkdir()
    (target / "kept").touch()
    with refused("INTERNAL", "not empty"):
        csi.unpublish(volume, target)
    assert (target / "kept").exists()


@pytest.mark.parametrize("missing", ["no path", "/nowhere", "/a,ro"])
def test_a_volume_that_does_not_exist_is_not_found_and_needs_no_cleaning(site, csi, missing):
    point, target = site.staging(), site.target()
    with refused("NOT_FOUND"):
        csi.stage(missing, point)
    with refused("NOT_FOUND"):
        csi.publish(missing, point, target)
    for path in (point, "some/path"):
        with refused("NOT_FOUND"):
            csi(m.STATS, missing, str(path))
    csi.unpublish(missing, target)
    csi.unstage(missing, point)


def test_publish_needs_a_staged_volume_and_both_need_a_filesystem(site, csi, volume):
    point, target = site.staging(), site.target()
    for staging in ("", point):
        with refused("FAILED_PRECONDITION", "stage"):
            csi.publish(volume, staging, target)
    with refused("FAILED_PRECONDITION", "block"):
        csi.stage(volume, point, BLOCK)
    with refused("FAILED_PRECONDITION", "block"):
        csi.publish(volume, point, target, BLOCK)
    assert not target.exists()


@pytest.mark.parametrize("flag", ["subdir=/", "noatime,subdir=/", "mds=unix:/x", "key=/x", "colour", "cache-bytes=x"])
def test_mount_options_cannot_choose_other_files(site, csi, volume, flag):
    with refused("INVALID_ARGUMENT", "mountOptions"):
        csi.stage(volume, site.staging(), capability(5, flag))


def test_a_missing_or_wrong_field_is_invalid(site, staged, csi):
    volume, point, target = staged[0], str(staged[1]), str(site.target())
    for call, fields in [
        (m.STAGE, ("", {}, point, SHARED)),
        (m.STAGE, (volume, {}, "", SHARED)),
        (m.STAGE, (volume, {}, "relative", SHARED)),
        (m.STAGE, (site.root, {}, target, SHARED)),
        (m.STAGE, (volume, {}, point)),
        (m.PUBLISH, ("", point, target, SHARED)),
        (m.PUBLISH, (volume, point, "", SHARED)),
        (m.PUBLISH, (volume, point, "relative", SHARED)),
        (m.PUBLISH, (volume, point, point, SHARED)),
        (m.PUBLISH, (volume, point, target)),
        (m.UNPUBLISH, (volume, point)),
        *((call, fields) for call in (m.UNSTAGE, m.UNPUBLISH, m.STATS) for fields in (("", point), (volume, ""))),
    ]:
        with refused("INVALID_ARGUMENT"):
            csi(call, *fields)


def test_statistics_have_bytes_inodes_and_a_condition(staged, csi, target):
    csi.publish(*staged, target)
    for path in (target, staged[1]):
        stats = csi(m.STATS, staged[0], str(path))
        assert [usage.unit for usage in stats.usage] == [m.Unit.BYTES, m.Unit.INODES]
        assert all(usage.total > 0 and usage.used >= 0 and 0 <= usage.available <= usage.total for usage in stats.usage)
        assert stats.volume_condition.message
        assert not stats.volume_condition.abnormal


def failures(csi, volume, *paths):
    health = csi(m.HEALTH, volume, *map(str, paths)).volume_health
    assert health.volume_id == volume
    return [(entry.status, entry.reason) for entry in health.health_statuses]


def test_health_needs_no_path_and_covers_a_volume_that_is_not_mounted(staged, csi, target):
    volume, point = staged
    assert failures(csi, volume, target, point) == [(m.INACCESSIBLE, "NotMounted")]
    csi.publish(*staged, target)
    assert failures(csi, volume, target, point) == failures(csi, volume, "", point) == failures(csi, volume) == []
    with refused("NOT_FOUND", "not staged"):
        csi(m.HEALTH, "/volumes/other")
    with refused("INVALID_ARGUMENT"):
        csi(m.HEALTH, "")


def test_a_volume_holds_its_size_and_grows_while_it_is_used(site, csi):
    volume, point, target = csi.create("small", 4 * MIB, files="3"), site.staging(), site.target()

    def write(name: str, size_bytes: int) -> None:
        with open(target / name, "wb") as file:  # it goes on after a short write, and so gets the error
            # Not bytes(size): the kernel sends untouched memory page by page, and near a quota each is committed.
            file.write(b"x" * size_bytes)
            file.flush()
            os.fsync(file.fileno())

    def usage() -> tuple[m.Usage, ...]:
        return csi(m.STATS, volume, str(target)).usage

    csi.stage(volume, point)
    csi.publish(volume, point, target)
    write("first", MIB)
    expected = (m.Usage(3 * MIB, 4 * MIB, MIB, m.Unit.BYTES), m.Usage(2, 3, 1, m.Unit.INODES))
    wait_until(lambda: usage() == expected, "the statistics are those of the quota")
    with pytest.raises(OSError, match=os.strerror(errno.EDQUOT)):
        write("second", 8 * MIB)
    csi(m.EXPAND, volume, m.CapacityRange(16 * MIB))
    write("second", 8 * MIB)
    assert [each.total for each in usage()] == [16 * MIB, 3]
    write("third", 1)
    with pytest.raises(OSError, match=os.strerror(errno.EDQUOT)):
        write("fourth", 1)
    csi.unpublish(volume, target)
    csi.unstage(volume, point)


@pytest.mark.release
def test_where_no_holder_can_run_a_volume_is_mounted_without_unless_it_asks_for_one(site, volume, tmp_path):
    point = site.staging()
    old_kernel = "from shoalfs.fs.fuse import takeover; takeover.can_resend = lambda init: False"
    (tmp_path / "sitecustomize.py").write_text(old_kernel)
    with site.driver("--role", "node", name="old", env={"PYTHONPATH": str(tmp_path)}) as old:
        with refused("INTERNAL", "-o holder:"):
            old.stage(volume, point, capability(5, "holder"))
        old.stage(volume, point)
        assert "mounted without `holder`" in old.log.read_text()
        (point / "file").touch()
        old.unstage(volume, point)


@pytest.mark.release
def test_a_mount_that_has_ended_is_abnormal_and_the_next_pod_gets_a_new_one(site, csi, volume):
    point, old, new, part = site.staging(), site.target(), site.target(), site.target()
    csi.stage(volume, point)
    (point / "part").mkdir()
    csi.publish(volume, point, part, subPath="part")
    csi.publish(volume, point, old)
    (site.files(volume) / "file").write_text("kept")
    site.kill_mounts(point)
    condition = csi(m.STATS, volume, str(old)).volume_condition
    assert (condition.abnormal, "has ended" in condition.message) == (True, True)
    assert failures(csi, volume, old) == [(m.INACCESSIBLE, "MountEnded")]
    (site.files(volume) / "part").rename(site.files(volume) / "moved")
    with refused("FAILED_PRECONDITION", "subPath"):
        csi.publish(volume, point, part, subPath="part")
    assert site.mounted(part) == [str(part)], "a container that restarts must not get a directory of the node"
    csi.unpublish(volume, part)
    for target in (new, old):
        csi.publish(volume, point, target)
        assert (target / "file").read_text() == "kept"
        assert site.mounted(target) == [str(target)]
    site.kill_mounts(point)
    csi.unpublish(volume, old)
    csi.unpublish(volume, new)
    csi.unstage(volume, point)
    assert str(point) not in site.cluster.run("session", "list", "--state", site.cluster.state, "-o", "json")
    assert site.mounted(point) == []


def test_a_volume_whose_directory_is_gone_is_abnormal_and_can_be_unstaged(site, csi, volume):
    point = site.staging()
    csi.stage(volume, point)
    site.files(volume).rmdir()
    wait_until(lambda: "removed" in csi(m.STATS, volume, str(point)).volume_condition.message, "it is reported")
    csi.unstage(volume, point)
    assert site.mounted(point) == []


@pytest.mark.release
def test_after_a_reboot_and_after_the_records_are_lost_all_goes_on(site, csi, volume):
    point, target = site.staging(), site.target()
    before = set(site.state.glob("csi/*.json"))
    csi.stage(volume, point)
    csi.publish(volume, point, target, capability(m.Mode.SINGLE_NODE_SINGLE_WRITER))
    site.kill_mounts(point)
    for path in (target, point):
        bind_mounts.unmount(str(path), lazy=True)
    shutil.rmtree(target.parent)
    target = site.target()
    csi.stage(volume, point, capability(5, "noholder"))
    csi.publish(volume, point, target)
    (record,) = set(site.state.glob("csi/*.json")) - before
    record.write_text("{")
    csi.publish(volume, point, target)
    csi.unpublish(volume, target)
    csi.unstage(volume, point)
    assert site.mounted(point) == site.mounted(target) == []


@pytest.mark.release
def test_a_mount_that_hangs_is_abnormal_and_holds_up_nothing_else(site, csi, volume):
    point, target = site.staging(), site.target()
    csi.stage(volume, point)
    csi.publish(volume, point, target)
    stopped = site.mount_processes(point)
    for process in stopped:
        os.kill(process.pid, signal.SIGSTOP)
    try:
        condition = csi(m.STATS, volume, str(target)).volume_condition
        assert (condition.abnormal, "has not answered" in condition.message) == (True, True)
        csi.unpublish(volume, target)
    finally:
        for process in stopped:
            os.kill(process.pid, signal.SIGCONT)
    assert not csi(m.STATS, volume, str(point)).volume_condition.abnormal
    csi.unstage(volume, point)


@pytest.mark.release
def test_version_of_a_data_set_is_published_as_erofs(site, csi, cluster, mnt):
    require_erofs()
    (mnt / "file").write_text("frozen")
    volume, point, target = freeze(cluster, mnt).removesuffix(":v1"), site.staging(), site.target()
    readers = capability(m.Mode.MULTI_NODE_READER_ONLY)
    csi.stage(volume, point, readers)
    with refused("NOT_FOUND", "no such version"):
        csi.publish(volume, point, target, readers, tag="v2")
    with refused("INVALID_ARGUMENT"):
        csi.publish(volume, point, target, readers, tag="../v1")
    for _ in range(2):
        csi.publish(volume, point, target, readers, tag="v1")
    assert site.mounted(target) == [str(target)]
    assert (target / "file").read_text() == "frozen"
    assert_read_only(target)
    with refused("FAILED_PRECONDITION", "unpublish"):
        csi.unstage(volume, point)
    csi.unpublish(volume, target)
    csi.unstage(volume, point)
    assert not target.exists()
