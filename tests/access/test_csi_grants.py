"""Attaching volumes in a cluster of `shoal cluster init`, whose machines are directories of keys on loopback."""

import os
import tempfile
from contextlib import ExitStack
from pathlib import Path

import pytest

from harness.cluster import COMMAND_S, require_fuse
from harness.commands import run_command
from harness.daemons.scraping import own_host
from harness.kubernetes.csi import BLOCK, SHARED, Driver, capability, clear_mounts, refused
from harness.waits import wait_until
from shoalfs.csi import messages as m

READERS = capability(m.Mode.MULTI_NODE_READER_ONLY)


class Machines:
    """``server``: one process with all services on the metadata machine. ``one``: the driver of a client."""

    def __init__(self, stack: ExitStack) -> None:
        self.root = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="csi-")))
        (self.root / "disk").mkdir()
        stack.callback(self.attempt, "server", "cluster stop")
        stack.callback(clear_mounts, self.root)
        options = f"--address {own_host()} --port 17300 --disk {self.root}/disk --replicas 1"
        self.run("server", f"cluster init --name server {options}")
        for name, role in (("one", "client"), ("two", "client"), ("admin", "operator")):
            token = self.run("server", f"cluster token create {role}").split()[-1]
            self.run(name, f"cluster join {token} --name {name}")
            if role == "client":
                self.run("server", f"client revoke {name}")
        self.server = stack.enter_context(self.driver("server"))
        self.one = stack.enter_context(self.driver("one", "--role", "node"))

    def _env(self, name: str) -> dict[str, str]:
        return {"SHOAL_CONFIG_DIR": f"{self.root}/{name}/keys", "SHOAL_STATE": f"{self.root}/{name}/state"}

    def attempt(self, name: str, line: str):
        return run_command(line.split(), env={"PATH": os.environ["PATH"], **self._env(name)}, timeout_s=COMMAND_S)

    def run(self, name: str, line: str) -> str:
        done = self.attempt(name, line)
        assert done.returncode == 0, f"{line}: {done.stderr}"
        return done.stdout

    def driver(self, name: str, *options: str) -> Driver:
        socket, log = self.root / f"{name}.sock", self.root / f"{name}.log"
        return Driver(socket, log, "serve", "--node-id", name, *options, env=self._env(name))

    def staging(self) -> Path:
        return Path(tempfile.mkdtemp(dir=self.root))


@pytest.fixture(scope="module")
def machines():
    require_fuse()
    with ExitStack() as stack:
        yield Machines(stack)


@pytest.fixture(scope="module")
def volumes(machines):
    """The directory of all volumes, staged by the metadata machine's own driver."""
    csi, point = machines.server, machines.staging()
    csi.create("first")
    csi.stage("/kubernetes", point)
    return point


def nodes_by_volume(csi: Driver) -> dict[str, set[str]]:
    found, token = {}, ""
    while True:
        page = csi(m.LIST, 2, token)
        found |= {entry.volume.volume_id: set(entry.status.published_node_ids) for entry in page.entries}
        if not (token := page.next_token):
            return found


@pytest.mark.release
def test_one_process_on_a_metadata_machine_attaches_to_itself(machines):
    csi = machines.server
    volume = csi.create("own")
    assert csi(m.ATTACH, volume, csi(m.NODE_INFO).node_id, SHARED, True) == m.Attached({m.READ_ONLY: "true"})
    with refused("NOT_FOUND"):
        csi(m.ATTACH, "/nowhere", "server", SHARED)
    csi(m.DETACH, volume, "server")
    csi(m.DELETE, volume)


@pytest.mark.release
def test_node_that_has_not_joined_names_the_command(machines):
    with machines.driver("new", "--role", "node", "--mounter", f"unix://{machines.root}/mounter.sock") as node:
        with refused("UNAVAILABLE", "the mounter of this node"):
            node.stage("/", machines.staging())
        arguments = ("mounter", f"unix://{machines.root}/mounter.sock", "--state", machines.root / "new/state")
        env = {"SHOAL_CONFIG_DIR": f"{machines.root}/new/keys"}
        mounter = Driver(machines.root / "mounter.sock", node.log, *arguments, env=env)
        with mounter, refused("FAILED_PRECONDITION", "shoal csi add-nodes"):
            node.stage("/", machines.staging())


@pytest.mark.release
def test_list_shows_a_missing_grant_and_attaching_restores_it(machines, volumes):
    csi, made, existing = machines.server, machines.server.create("listed"), "/kubernetes/by hand"
    (volumes / "by hand").mkdir()
    os.fsync(directory := os.open(volumes, os.O_RDONLY))
    os.close(directory)
    assert m.Feature(m.Choice(10)) in csi(m.CONTROLLER_FEATURES).capabilities
    for volume, node in ((made, "one"), (made, "two"), (existing, "two")):
        csi(m.ATTACH, volume, node, SHARED)
    assert [nodes_by_volume(csi).get(volume) for volume in (made, existing)] == [{"one", "two"}, {"two"}]
    machines.run("server", "client revoke two")
    assert [nodes_by_volume(csi).get(volume) for volume in (made, existing)] == [{"one"}, None]
    csi(m.ATTACH, made, "two", SHARED)
    assert nodes_by_volume(csi)[made] == {"one", "two"}
    csi(m.DETACH, made)


def test_node_reaches_only_attached_volumes_with_their_rights(machines, volumes):
    """The kubelet passes on the first access mode of [ReadOnlyMany, ReadWriteMany], the attacher the second."""
    csi, node, point = machines.server, machines.one, machines.staging()
    mine, other, target = csi.create("mine"), csi.create("other"), machines.staging() / "mount"

    def assert_closed(*paths: str) -> None:
        for path in paths:
            with refused("PERMISSION_DENIED"):
                node.stage(path, machines.staging())

    assert_closed(mine, "/")
    for read_only in (False, True):
        context = csi(m.ATTACH, mine, "one", SHARED, read_only).publish_context
        node.stage(mine, point, READERS, context)
        node(m.PUBLISH, mine, str(point), str(target), READERS, publish_context=context)
        assert bool(os.statvfs(target).f_flag & os.ST_RDONLY) == read_only
        if not read_only:
            (target / "file").write_text("mine")
        assert (target / "file").read_text() == (volumes / "mine/file").read_text() == "mine"
        assert_closed(other)
        node.unpublish(mine, target)
        node.unstage(mine, point)
        csi(m.DETACH, mine, "one")
    assert_closed(mine)
    by_hand = machines.attempt("one", f"mount shoal:{other} {point}")
    assert (by_hand.returncode != 0, "no grant" in by_hand.stderr) == (True, True), by_hand.stderr


@pytest.mark.release
def test_attaching_keeps_to_the_specification(machines, volumes):
    csi = machines.server
    assert {2, 8} <= {feature.rpc.value for feature in csi(m.CONTROLLER_FEATURES).capabilities}
    volume, alone = csi.create("attached"), capability(m.Mode.SINGLE_NODE_MULTI_WRITER)
    for code, fields in [
        ("INVALID_ARGUMENT", ("", "one", SHARED)),
        ("INVALID_ARGUMENT", (volume, "", SHARED)),
        ("INVALID_ARGUMENT", (volume, "one")),
        ("INVALID_ARGUMENT", (volume, "one", BLOCK)),
        ("NOT_FOUND", ("/nowhere", "one", SHARED)),
        ("NOT_FOUND", (volume, "unknown", SHARED)),
        ("NOT_FOUND", (volume, "admin", SHARED)),
    ]:
        with refused(code):
            csi(m.ATTACH, *fields)
    with refused("INVALID_ARGUMENT"):
        csi(m.DETACH, "", "one")
    assert csi(m.ATTACH, volume, "one", alone) == csi(m.ATTACH, volume, "one", alone)
    with refused("ALREADY_EXISTS"):
        csi(m.ATTACH, volume, "one", alone, True)
    for mode in (m.Mode.SINGLE_NODE_MULTI_WRITER, m.Mode.MULTI_NODE_SINGLE_WRITER):
        with refused("FAILED_PRECONDITION", "attached to one"):
            csi(m.ATTACH, volume, "two", capability(mode))
    csi(m.ATTACH, volume, "two", capability(m.Mode.MULTI_NODE_SINGLE_WRITER), True)
    for fields in ((volume, "one"), (volume, "one"), (volume, "unknown" * 30), ("/nowhere", "one"), ("no path", "one")):
        csi(m.DETACH, *fields)
    with refused("FAILED_PRECONDITION", "attached to two"):
        csi(m.DELETE, volume)
    csi(m.ATTACH, volume, "one", SHARED)
    csi(m.DETACH, volume)
    machines.run("server", "trash retention 1d")
    (volumes / "attached/a").mkdir()
    (volumes / "attached/a/file").write_text("weights")
    ino = (volumes / "attached").stat().st_ino
    csi(m.DELETE, volume)
    wait_until(lambda: not os.listdir(volumes / ".deleted"), "it is removed")
    machines.run("server", f"trash restore /kubernetes/.deleted/attached.{ino} --to /kubernetes/rescued")
    assert (volumes / "rescued/a/file").read_text() == "weights", "also a volume that was granted comes back"


@pytest.mark.release
def test_storage_class_names_a_filesystem(machines, volumes):
    csi, node, point = machines.server, machines.one, machines.staging()
    with refused("INVALID_ARGUMENT", "shoal filesystem list"):
        csi.create("apart", filesystem="kv")
    machines.run("server", "filesystem create kv --on server --share 20")
    apart, second = csi.create("apart", filesystem="kv"), csi.create("second", filesystem="kv")
    assert (apart, (volumes / "apart").exists()) == ("kv:/kubernetes/apart", False)
    assert {"/kubernetes/first", apart, second} <= nodes_by_volume(csi).keys() == set(csi.listed())

    with refused("PERMISSION_DENIED"):
        node.stage(apart, point)
    node.stage(apart, point, SHARED, csi(m.ATTACH, apart, "one", SHARED).publish_context)
    (point / "file").write_text("apart")
    node.unstage(apart, point)
    csi(m.DETACH, apart, "one")

    snapshot = csi(m.CREATE_SNAPSHOT, source_volume_id=apart, name="taken").snapshot
    assert (snapshot.snapshot_id, snapshot.source_volume_id) == ("kv:csi-taken", apart)
    assert [one.snapshot for one in csi(m.LIST_SNAPSHOTS, source_volume_id=apart).entries] == [snapshot]
    source = m.ContentSource(m.SnapshotSource(snapshot.snapshot_id))
    with refused("INVALID_ARGUMENT", "in the filesystem kv"):
        csi(m.CREATE, "copy", None, (SHARED,), volume_content_source=source)
    copy = csi(m.CREATE, "copy", None, (SHARED,), {"filesystem": "kv"}, volume_content_source=source).volume.volume_id
    csi.stage(copy, point)
    assert (point / "file").read_text() == "apart"
    csi.unstage(copy, point)
    csi(m.DELETE_SNAPSHOT, snapshot.snapshot_id)
    csi(m.DELETE, apart)
    assert apart not in csi.listed()
