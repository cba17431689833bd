"""What the specification demands of the identity and controller services, over the driver's socket."""

import itertools
import json
import os
import re
import stat
import subprocess
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import grpc
import pytest

from harness.cluster import shoal
from harness.kubernetes.csi import BLOCK, GIB, SHARED, Site, capability, refused, site_of
from harness.waits import wait_until
from shoalfs.csi import encoding
from shoalfs.csi import messages as m
from shoalfs.csi.cluster import Cluster
from shoalfs.csi.refusal import Refusal
from shoalfs.csi.volumes import Volumes
from shoalfs.fs.meta.metadata_cache import MetadataCache
from shoalfs.host import connection
from shoalfs.mds.client.quotas import QuotaClient
from shoalfs.mds.messages.quotas import Limits
from shoalfs.version import __version__

_numbers = itertools.count()


@pytest.fixture(scope="module")
def site(session_cluster):
    with site_of(session_cluster) as site:
        yield site


@pytest.fixture(scope="module")
def csi(site):
    with site.driver("--role", "controller") as driver:
        yield driver
        driver.stop()
        assert "Traceback" not in driver.log.read_text()


@pytest.fixture
def name() -> str:
    return f"pvc-{next(_numbers)}"


def test_identity_names_the_driver_and_is_ready(csi):
    info = csi(m.PLUGIN_INFO)
    assert re.fullmatch(r"[a-zA-Z0-9]([a-zA-Z0-9.-]{0,61}[a-zA-Z0-9])?", info.name)
    assert info.vendor_version == __version__
    assert csi(m.PROBE).ready.value


def test_every_role_has_the_same_identity_and_only_its_own_service(site, csi):
    with site.driver("--role", "node", name="node") as node:
        assert node(m.PLUGIN_FEATURES) == csi(m.PLUGIN_FEATURES)
        assert node(m.PLUGIN_INFO) == csi(m.PLUGIN_INFO)
        with refused("UNIMPLEMENTED"):
            node(m.LIST)
    with refused("UNIMPLEMENTED"):
        csi(m.NODE_INFO)
    assert all(name.endswith(".sock") for name in os.listdir(csi.path.parent))


@pytest.mark.parametrize("method", ["GetSnapshot", "ControllerPublishVolume", "ControllerGetVolume"])
def test_what_is_not_announced_is_unimplemented(csi, method):
    assert {feature.rpc.value for feature in csi(m.CONTROLLER_FEATURES).capabilities} == {1, 3, 4, 5, 6, 9, 13}
    with refused("UNIMPLEMENTED"):
        csi.send(f"/csi.v1.Controller/{method}", b"")


def test_bytes_that_are_no_request_are_invalid(csi):
    with refused("INVALID_ARGUMENT", "cannot be read"):
        csi.send("/csi.v1.Controller/CreateVolume", b"\x0a\x7fshort")


def test_a_second_driver_leaves_the_socket_of_the_first(site, csi):
    done = shoal("csi", "serve", "--endpoint", f"unix://{csi.path}", "--role", "node", "--state", site.cluster.state)
    assert (done.returncode, done.stderr.count("\n")) == (2, 1), done.stderr
    assert "another process serves there" in done.stderr
    assert csi(m.CONTROLLER_FEATURES)


def test_create_makes_a_directory_as_the_parameters_say(site, csi, name):
    volume_id = csi.create(name, mode="2770", uid="1000", gid="2000", **{"csi.storage.k8s.io/pvc/name": "data"})
    assert volume_id == f"{site.root}/{name}"
    status = site.files(volume_id).stat()
    assert (stat.S_IMODE(status.st_mode), status.st_uid, status.st_gid) == (0o2770, 1000, 2000)
    assert os.listdir(site.files(volume_id)) == []


@pytest.mark.parametrize(
    ("wanted", "size_bytes"),
    [(None, GIB), (m.CapacityRange(12345), 12345), (m.CapacityRange(0, 777), 777), (m.CapacityRange(5, 9), 5)],
)
def test_create_keeps_to_the_range(csi, name, wanted, size_bytes):
    assert csi(m.CREATE, name, wanted, (SHARED,)).volume.capacity_bytes == size_bytes


def test_create_again_is_the_same_volume_if_that_fits(site, csi, name):
    first = csi(m.CREATE, name, m.CapacityRange(GIB), (SHARED,))
    (site.files(first.volume.volume_id) / "kept").write_text("kept")
    every_mode = tuple(capability(mode) for mode in m.Mode)
    for wanted in (m.CapacityRange(GIB), m.CapacityRange(1, 2 * GIB), None):
        assert csi(m.CREATE, name, wanted, every_mode) == first
    for wanted in (m.CapacityRange(GIB + 1), m.CapacityRange(1, GIB - 1)):
        with refused("ALREADY_EXISTS"):
            csi(m.CREATE, name, wanted, (SHARED,))
    with refused("ALREADY_EXISTS"):
        csi.create(name, onDelete="retain")
    assert (site.files(first.volume.volume_id) / "kept").read_text() == "kept"


def test_creates_at_one_time_by_two_controllers_make_one_volume(site, csi, name):
    def create(driver) -> str:
        while True:
            try:
                return driver.create(name)
            except grpc.RpcError as error:
                assert error.code() is grpc.StatusCode.ABORTED, error.details()

    with site.driver("--role", "controller", name="second") as second, ThreadPoolExecutor(6) as threads:
        assert set(threads.map(create, [csi, second] * 3)) == {f"{site.root}/{name}"}
    assert os.listdir(site.files(site.root) / ".making") == []


def test_any_name_that_is_allowed_gets_a_volume_of_its_own_inside_the_root(site, csi):
    names = ["x" * 128, "x" * 127 + "y", "..", ".deleted", "a/b", "../out", "a,ro", "tab\t and\n", "日本" * 21, "_"]
    ids = [csi.create(name) for name in names]
    assert len(set(ids)) == len(names)
    for volume_id in ids:
        assert len(volume_id.encode()) <= 128
        assert os.path.dirname(volume_id) == site.root
        assert site.files(volume_id).is_dir()


@pytest.mark.parametrize(
    ("code", "change"),
    [
        ("INVALID_ARGUMENT", {"name": ""}),
        ("INVALID_ARGUMENT", {"name": "x" * 129}),
        ("INVALID_ARGUMENT", {"name": "bell\x07"}),
        ("INVALID_ARGUMENT", {"volume_capabilities": ()}),
        ("INVALID_ARGUMENT", {"volume_capabilities": (SHARED, BLOCK)}),
        ("INVALID_ARGUMENT", {"volume_capabilities": (capability(0),)}),
        ("INVALID_ARGUMENT", {"volume_capabilities": (capability(99),)}),
        ("INVALID_ARGUMENT", {"volume_capabilities": (capability(fs_type="ext4"),)}),
        ("INVALID_ARGUMENT", {"volume_capabilities": (m.VolumeCapability(access_mode=m.Choice(1)),)}),
        ("INVALID_ARGUMENT", {"capacity_range": m.CapacityRange(-1)}),
        ("INVALID_ARGUMENT", {"capacity_range": m.CapacityRange(1, -1)}),
        ("OUT_OF_RANGE", {"capacity_range": m.CapacityRange(2, 1)}),
        ("OUT_OF_RANGE", {"capacity_range": m.CapacityRange(2**63 - 1)}),
        ("INVALID_ARGUMENT", {"parameters": {"files": "0"}}),
        ("INVALID_ARGUMENT", {"parameters": {"colour": "red"}}),
        ("INVALID_ARGUMENT", {"parameters": {"mode": "rwx"}}),
        ("INVALID_ARGUMENT", {"parameters": {"uid": "-1"}}),
        ("INVALID_ARGUMENT", {"parameters": {"onDelete": "shred"}}),
        ("INVALID_ARGUMENT", {"parameters": {"pool": "nowhere"}}),
        ("INVALID_ARGUMENT", {"volume_content_source": m.ContentSource()}),
        ("INVALID_ARGUMENT", {"accessibility_requirements": m.Empty()}),
        ("INVALID_ARGUMENT", {"mutable_parameters": {"a": "b"}}),
    ],
    ids=str,
)
def test_create_that_is_refused_makes_nothing(site, csi, name, code, change):
    with refused(code):
        csi(m.CREATE, **{"name": name, "volume_capabilities": (SHARED,), **change})
    assert not site.files(f"{site.root}/{name}").exists()
    assert not list(site.files(site.root).glob(".making/*"))


def test_secrets_and_mount_flags_are_in_no_answer_and_no_log(csi, name):
    request = encoding.encode(m.CreateVolume(name, None, (capability(5, "password=hunter2"),)))
    secrets = b"\x2a\x0c\x0a\x01k\x12\x07hunter2"  # field 5: {"k": "hunter2"}
    with pytest.raises(grpc.RpcError) as caught:
        csi.send("/csi.v1.Controller/CreateVolume", request + secrets)
    assert "password" in caught.value.details()
    assert "hunter2" not in caught.value.details() + csi.log.read_text()


def test_delete_removes_all_files_and_can_be_repeated(site, csi, name):
    volume_id = csi.create(name)
    (site.files(volume_id) / "a/b").mkdir(parents=True)
    (site.files(volume_id) / "a/b/file").write_bytes(bytes(100_000))
    other = csi.create(f"{name}-other")
    (site.files(other) / "kept").touch()
    (site.files(volume_id) / "link").symlink_to(f"../../{name}-other")
    for _ in range(2):
        csi(m.DELETE, volume_id)
        assert not site.files(volume_id).exists()
    assert os.listdir(site.files(csi.create(name))) == []
    wait_until(lambda: not os.listdir(site.files(site.root) / ".deleted"), "the files are removed")
    assert os.listdir(site.files(other)) == ["kept"]


def test_delete_removes_a_tree_deeper_than_the_longest_path(site, csi, name):
    volume_id = csi.create(name)
    subprocess.run(["mkdir", "-p", "/".join(["d" * 250] * 20)], cwd=site.files(volume_id), check=True)
    csi(m.DELETE, volume_id)
    wait_until(lambda: not os.listdir(site.files(site.root) / ".deleted"), "the files are removed")


async def test_sweep_follows_no_symlink_that_replaces_a_directory(site, name, monkeypatch):
    """A pod that still has the volume does that after the sweep has listed the directory above."""
    base = f"{os.path.dirname(site.root)}/{name}"
    deleted, readdir = f"{base}/.deleted/volume", MetadataCache.readdir
    async with Cluster(connection.ClusterChoice(state=str(site.cluster.state))).files() as files:
        await files.makedirs(f"{deleted}/directory", 0o700)
        await files.makedirs(f"{base}/other")
        await files.write(f"{base}/other/kept", b"kept")
        ino = (await files.stat(deleted)).ino

        async def then_replace(self, request):
            page = await readdir(self, request)
            if request.ino == ino:
                monkeypatch.undo()
                await files.rmdir(f"{deleted}/directory")
                await files.symlink("../../other", f"{deleted}/directory")
            return page

        monkeypatch.setattr(MetadataCache, "readdir", then_replace)
        volumes = Volumes(files, SimpleNamespace(leader=None), base)
        assert not await volumes.sweep()
        assert await files.read(f"{base}/other/kept") == b"kept"
        assert await volumes.sweep()


@pytest.mark.parametrize("kind", ["symlink", "directory"])
async def test_sweep_refuses_what_a_user_has_named_deleted(site, name, kind):
    base = f"{os.path.dirname(site.root)}/{name}"
    kept = f"{base}/other/kept" if kind == "symlink" else f"{base}/.deleted/kept"
    async with Cluster(connection.ClusterChoice(state=str(site.cluster.state))).files() as files:
        await files.makedirs(kept, 0o700)
        await (
            files.symlink("other", f"{base}/.deleted") if kind == "symlink" else files.chown(f"{base}/.deleted", 7, 7)
        )
        with pytest.raises(Refusal, match="only root can write"):
            await Volumes(files, SimpleNamespace(leader=None), base).sweep()
        assert await files.exists(kept)


def test_delete_with_retain_keeps_the_files_of_each_volume_of_a_name(site, csi, name):
    for text in ("first", "second"):
        volume_id = csi.create(name, onDelete="retain")
        (site.files(volume_id) / "file").write_text(text)
        csi(m.DELETE, volume_id)
    assert volume_id not in csi.listed()
    assert {path.read_text() for path in site.files(site.root).glob(f".retained/{name}.*/file")} == {"first", "second"}


@pytest.mark.parametrize("volume_id", ["no path", "/nowhere", "/a/../b", "/" + "x" * 5000, "/a\0"], ids=range(5))
def test_a_volume_that_does_not_exist_is_deleted_and_otherwise_not_found(csi, volume_id):
    csi(m.DELETE, volume_id)
    with refused("NOT_FOUND"):
        csi(m.VALIDATE, volume_id, {}, (SHARED,))
    with refused("NOT_FOUND"):
        csi(m.EXPAND, volume_id, m.CapacityRange(GIB))


def test_directories_of_others_are_volumes_but_never_taken_over_or_deleted(site, csi, name):
    inner = f"{csi.create(f'{name}-outer')}/inner"
    foreign = f"{site.root}/{name}"
    for volume_id in (inner, foreign):
        site.files(volume_id).mkdir()
    for volume_id in (inner, foreign, site.root, "/"):
        assert csi(m.VALIDATE, volume_id, {}, (SHARED,)).confirmed
        with refused("FAILED_PRECONDITION", "not created by this controller"):
            csi(m.DELETE, volume_id)
        with refused("INVALID_ARGUMENT", "not created by this controller"):
            csi(m.EXPAND, volume_id, m.CapacityRange(GIB))
        assert site.files(volume_id).is_dir()
        assert volume_id not in csi.listed()
    with refused("ALREADY_EXISTS", "not created by the driver"):
        csi.create(name)


def test_a_symlink_to_a_volume_is_none(site, csi, name):
    volume_id = csi.create(f"{name}-real")
    site.files(f"{site.root}/{name}").symlink_to(f"{name}-real")
    with refused("ALREADY_EXISTS"):
        csi.create(name)
    with refused("NOT_FOUND"):
        csi(m.VALIDATE, f"{site.root}/{name}", {}, (SHARED,))
    csi(m.DELETE, f"{site.root}/{name}")
    assert site.files(volume_id).is_dir()


@pytest.mark.parametrize(
    ("call", "fields"),
    [
        (m.DELETE, ()),
        (m.VALIDATE, ("", {}, (SHARED,))),
        (m.VALIDATE, ("/",)),
        (m.VALIDATE, ("/", {}, (m.VolumeCapability(),))),
        (m.EXPAND, ("", m.CapacityRange(GIB))),
        (m.EXPAND, ("/nowhere",)),
        (m.EXPAND, ("/nowhere", m.CapacityRange())),
        (m.EXPAND, ("/nowhere", m.CapacityRange(GIB), BLOCK)),
        (m.LIST, (-1,)),
        (m.CAPACITY, ((), {"colour": "red"})),
    ],
)
def test_a_missing_or_wrong_field_is_invalid(csi, call, fields):
    with refused("INVALID_ARGUMENT"):
        csi(call, *fields)


def test_validate_confirms_only_if_all_is_supported(csi, name):
    volume_id = csi.create(name, mode="0700")
    asked = ({"subPath": "a"}, (*(capability(mode) for mode in m.Mode), capability(5, "noatime")), {"mode": "0700"})
    assert csi(m.VALIDATE, volume_id, *asked) == m.Validated(m.Confirmed(*asked))
    for unsupported in (({}, (SHARED, BLOCK)), ({}, (SHARED,), {"mode": "0777"}), ({"subPath": ".."}, (SHARED,))):
        answer = csi(m.VALIDATE, volume_id, *unsupported)
        assert answer.confirmed is None
        assert 0 < len(answer.message.encode()) <= 128


def test_list_has_every_volume_once_also_if_the_last_of_a_page_is_deleted(csi, name):
    made = {csi.create(f"{name}-{number}") for number in range(5)}
    everything, seen, token = csi.listed(), [], ""
    assert made <= set(everything)
    assert csi(m.LIST, len(everything)).next_token == ""
    while len(seen) < len(everything):
        page = csi(m.LIST, 2, token)
        assert len(page.entries) == min(2, len(everything) - len(seen))
        seen += [entry.volume.volume_id for entry in page.entries]
        token = page.next_token
        if seen[-1] in made:
            csi(m.DELETE, seen[-1])
    assert (seen, token) == (everything, "")
    with refused("ABORTED"):
        csi(m.LIST, 0, "invalid-token")


def test_expand_grows_and_never_shrinks(csi, name):
    volume_id = csi.create(name)
    for size_bytes in (3 * GIB, 3 * GIB, 2 * GIB):
        assert csi(m.EXPAND, volume_id, m.CapacityRange(size_bytes), SHARED) == m.Expanded(3 * GIB, False)
    with refused("OUT_OF_RANGE"):
        csi(m.EXPAND, volume_id, m.CapacityRange(GIB, GIB))
    assert m.OneVolume(m.Volume(3 * GIB, volume_id)) in csi(m.LIST).entries


@pytest.mark.release
def test_pools_trash_and_a_cluster_that_is_away(fresh):
    """One test, because each needs a cluster of its own."""
    fresh.up()
    state = ("--state", fresh.state)
    fresh.run("pool", "create", "twice", "--replicas", "2", *state)
    fresh.run("trash", "retention", "1d", *state)
    with Site(fresh) as site, site.driver() as csi:
        wait_until(lambda: csi(m.CAPACITY, (SHARED,), {"pool": "twice"}).available_capacity > 0, "targets report room")
        assert csi(m.CAPACITY, (), {"pool": "nowhere"}) == csi(m.CAPACITY, (BLOCK,)) == m.Capacity(0)

        volume_id = csi.create("data", pool="twice")
        reach = connection.locate(None, None, str(fresh.state))
        connection.call(reach, lambda operator: QuotaClient(operator.leader).set(site.root.encode(), Limits(99)))
        assert csi(m.CAPACITY) == m.Capacity(99)
        assert os.getxattr(site.files(volume_id), "trusted.shoal.pool") == b"twice"
        (site.files(volume_id) / "model").write_text("weights")
        csi(m.DELETE, volume_id)
        wait_until(lambda: not os.listdir(site.files(site.root) / ".deleted"), "the files are removed")
        removed = min((item["path"] for item in json.loads(fresh.run("trash", "list", "-o", "json", *state))), key=len)
        assert removed.startswith(f"{site.root}/.deleted/data.")
        fresh.run("trash", "restore", removed, "--to", "/rescued", *state)
        assert (fresh.point / "rescued/model").read_text() == "weights"

        fresh.kill("mds")
        with refused("UNAVAILABLE"):
            csi.create("later")
        assert csi(m.PROBE).ready.value
        fresh.up()
        assert site.files(csi.create("later")).is_dir()
