"""What `shoal doctor` says of machines of many kinds: each wrong line names the next step."""

import json
import subprocess
import sys
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from shoalfs.base.errors import NotAllowed, PeerUnreachable, UserError
from shoalfs.base.limits import MIB
from shoalfs.cli.cluster import shipped
from shoalfs.cli.reports import selinux
from shoalfs.cli.reports.host_checks import Mark, examine
from shoalfs.cli.reports.selinux import Selinux, Started
from shoalfs.fs.native.packages import install_command
from shoalfs.host import wait_settings
from shoalfs.host.kernel_limits import LIMITS
from shoalfs.host.nfs_exports import Export
from shoalfs.process.config import Address, Config, MountTable, NetTable, TlsTable
from shoalfs.transport.rdma.port_table import DevicePort, Gid, NoVerbs, choose_port, gid_of
from shoalfs.transport.wire.link import LinkInfo

IP = "10.1.2.3"
CONFIG = Config(
    net=NetTable(transport="auto"),
    tls=TlsTable(ca="/ca.pem", cert="/cert.pem", key="/key.pem"),
    mount=MountTable(mds=(Address("tcp:m1:7400"),)),
)


def port(state="active", mtu=5, infiniband=False, gids=None):
    usual = (Gid(0, gid_of("fe80::1"), True), Gid(1, gid_of(IP), True))
    return DevicePort("mlx5_0", 1, state, infiniband, mtu, 0, usual if gids is None else tuple(gids))


@dataclass
class Fake:
    """A machine on which all is well, unless a field says otherwise."""

    fuse: str = ""
    right: str = ""
    sysctls: str = "/no/such"
    release: str = "6.18.0"
    exported: tuple[Export, ...] | OSError = (Export("/mnt", has_delegations=False),)
    programs: tuple[str, ...] = ("fusermount3",)
    compiled: str = ""
    helper: str = ""
    pyfuse3: str = ""
    isal: bool = True
    allow_other: bool = True
    files: int = 1 << 20
    memlock: int | None = None
    huge: int = 280
    modules: tuple[str, ...] = ("fuse", "ib_uverbs")
    hardware: tuple[str, ...] = ("mlx5_0",)
    labels: Selinux | None = None
    uverbs: str = ""
    pyverbs: str = ""
    table: list[DevicePort] | NoVerbs = field(default_factory=lambda: [port()])
    ips: tuple[str, ...] = (IP,)
    pair: NoVerbs | None = None
    certificates: UserError | None = None
    answer: LinkInfo | Exception = field(default_factory=lambda: LinkInfo("verbs", "mlx5_0"))

    def fuse_device(self):
        return self.fuse

    def user_name(self):
        return ""

    def mount_right(self):
        return self.right

    def kernel_release(self):
        return self.release

    def wait_settings(self):
        return wait_settings.read(self.sysctls)

    def fallbacks(self):
        return ()

    def exports(self):
        return _or_raise(self.exported)

    def program(self, name):
        return name in self.programs

    def native_extension(self):
        return self.compiled

    def install(self, packages):
        return install_command(packages, {"ID": "debian"})

    def fuse_binding(self):
        return self.pyfuse3

    def mount_helper(self):
        return self.helper

    def erasure_library(self):
        return self.isal

    def users_may_allow_other(self):
        return self.allow_other

    def open_files_max(self):
        return self.files

    def memlock_bytes(self):
        return self.memlock

    def huge_pages_free(self):
        return self.huge

    def rdma_hardware(self):
        return self.hardware

    def module(self, name):
        return name in self.modules

    def verbs_device(self):
        return self.uverbs

    def binding(self):
        return self.pyverbs

    def device_table(self):
        return _or_raise(self.table)

    def local_ips(self, address):
        return list(self.ips) if address == "tcp:m1:7400" else []

    def selinux(self):
        return self.labels

    def port(self, table, local_ip, fabric):
        return choose_port(table, local_ip, fabric.device)

    def queue_pair(self, local_ip, fabric, *, accepts):
        if self.pair is not None:
            raise self.pair

    def tls(self, config):
        return _or_raise(self.certificates)

    def dial(self, address, config):
        return _or_raise(self.answer)


def labelled(new_program, kind="lib_t", is_enforcing=True):
    started = Started("shoal-mds.service", "/opt/lib/python", "/opt/lib/python", kind)
    return Selinux(is_enforcing, [started], new_program)


def in_days(count):
    return datetime.now(UTC) + timedelta(days=count, hours=1)


def _or_raise(value):
    if isinstance(value, Exception):
        raise value
    return value


@pytest.mark.parametrize(
    ("values", "words"),
    [
        ({"fs/fuse/default_request_timeout": 60}, ["waits 65505 s"]),
        ({"fs/fuse/max_request_timeout": 600}, ["waits 570 s"]),
        ({"fs/fuse/max_request_timeout": 1}, ["waits 7.5 s"]),
        ({"kernel/hung_task_panic": 1, "kernel/hung_task_timeout_secs": 120}, ["outage_limit_ms=30000"]),
        ({"kernel/hung_task_panic": 1, "kernel/hung_task_timeout_secs": 0}, []),
    ],
)
def test_settings_that_end_long_waits_are_named(tmp_path, values, words):
    for name, value in values.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(f"{value}\n")
    lines = [line for line in examine(Fake(sysctls=str(tmp_path)), CONFIG) if line.topic == "long waits"]
    assert all(one in line.text + line.next for one, line in zip(words, lines, strict=True))


def test_a_machine_on_which_all_is_well():
    lines = list(examine(Fake(labels=labelled("", "bin_t")), CONFIG))
    assert {line.mark for line in lines} == {Mark.OK}
    assert not any(line.next for line in lines)
    texts = {line.topic: line.text for line in lines}
    assert texts["device"] == "mlx5_0/1: RoCE, active, packets of 4096 bytes"
    assert texts["GID"] == "mlx5_0/1: 0 fe80::1, 1 10.1.2.3"
    assert texts["address"] == "10.1.2.3: mlx5_0/1, GID 1; a queue pair can be created"
    assert texts["metadata"] == "tcp:m1:7400: over verbs mlx5_0"


@pytest.mark.parametrize(
    ("machine", "topic", "text", "next_"),
    [
        (Fake(fuse="/dev/fuse: no such file", modules=("ib_uverbs",)), "fuse", "no such file", "modprobe fuse"),
        (Fake(fuse="/dev/fuse: Permission denied"), "fuse", "Permission denied", "chmod 666 /dev/fuse"),
        (Fake(right="no CAP_SYS_ADMIN"), "right to mount", "CAP_SYS_ADMIN", "--cap-add SYS_ADMIN"),
        (Fake(exported=(Export("/mnt", has_delegations=True),)), "nfs", "stale data", "fs.leases-enable=0"),
        (Fake(programs=()), "fusermount3", "not on PATH", "apt install fuse3"),
        (Fake(compiled="not built", pyfuse3="?"), "native extension", "not built", "ready-made package"),
        (Fake(pyfuse3="cannot be loaded: no libfuse3.so.3"), "pyfuse3", "no libfuse3.so.3", "install shoalfs again"),
        (Fake(certificates=UserError("tls: /ca.pem: no such file")), "tls", "/ca.pem", "[tls]"),
        (Fake(pyverbs="cannot be loaded: No module"), "pyverbs", "No module", "release.pyverbs"),
        (Fake(modules=("fuse",)), "kernel", "ib_uverbs is not loaded", "modprobe -a ib_uverbs"),
        (Fake(uverbs="/dev/infiniband: No such file"), "kernel", "No such file", "rdma link show"),
        (Fake(table=[]), "device", "mlx5_0: the kernel has it, but libibverbs has no driver", "ibv_devinfo"),
        (Fake(labels=labelled("/opt/lib/python")), "selinux", "of the type lib_t", "semanage fcontext -a -t bin_t"),
        (Fake(labels=labelled("/usr/bin/shoal")), "selinux", "shoal-mds.service starts", "starts /usr/bin/shoal"),
        (Fake(table=NoVerbs("mlx5_0: Failed to open")), "device", "Failed to open", "ibv_devinfo"),
        (Fake(table=[port("down")]), "device", "mlx5_0/1: RoCE, down", "rdma link show mlx5_0/1"),
        (Fake(table=[port(gids=[Gid(0, gid_of(IP), False)])]), "GID", "no RoCE v2 GID", "ip address show"),
        (Fake(ips=("10.9.9.9",)), "address", "10.9.9.9: no RDMA device here carries", "ip address show"),
        (Fake(pair=NoVerbs("mlx5_0: Cannot allocate memory")), "address", "Cannot allocate", "ulimit -l"),
        (Fake(memlock=64 * 1024), "memlock", "64 KiB: enough for 0 connections", "LimitMEMLOCK=infinity"),
        (Fake(answer=PeerUnreachable("tcp:m1:7400: refused")), "metadata", "refused", "shoal mds run"),
        (Fake(answer=NotAllowed("tcp:m1:7400: Hostname mismatch")), "metadata", "mismatch", "the certificates"),
    ],
)
def test_what_is_wrong_names_the_next_step(machine, topic, text, next_):
    wrong = [line for line in examine(machine, CONFIG) if line.mark is Mark.WRONG]
    assert wrong, "nothing is wrong"
    line = wrong[0]
    assert line.topic == topic
    assert text in line.text
    assert next_ in line.next
    assert all(line.next and "\n" not in line.text + line.next for line in wrong)


@pytest.mark.parametrize(
    ("machine", "topic", "text"),
    [
        (Fake(helper="sudo shoal install-mount-helper"), "mount helper", "/etc/fstab do not work"),
        (Fake(allow_other=False), "allow_other", "only this user"),
        (Fake(exported=OSError(13, "Permission denied", "etab")), "nfs", "not checked: etab"),
        (Fake(isal=False), "libisal", "erasure-coded pools cannot be used"),
        (Fake(certificates=in_days(12)), "tls", ", in 12 days"),
        (Fake(answer=LinkInfo("tls", peer_until=in_days(0))), "metadata", "tcp:m1:7400: its certificate expires on"),
        (Fake(files=1024), "open files", "1024 at most"),
        (Fake(huge=3), "huge pages", "3 free; each process can use 280 pages"),
        (Fake(memlock=100 * MIB), "memlock", "enough for 22 connections"),
        (Fake(table=[port(mtu=3)]), "MTU", "packets of 1024 bytes"),
        (Fake(table=[port(), port("down")]), "device", "mlx5_0/1: RoCE, down"),
        (Fake(hardware=("ionic_0", "mlx5_0")), "device", "ionic_0: the kernel has it"),
        (Fake(table=[port(infiniband=True, gids=[Gid(0, bytes(16), False)])] * 2), "address", "on no IPoIB interface"),
        (Fake(labels=labelled("/usr/bin/shoal", is_enforcing=False)), "selinux", "permissive"),
        (Fake(ips=()), "addresses", "no configured address"),
        (
            Fake(answer=LinkInfo("tls", reason="the peer declined: no RDMA device here")),
            "metadata",
            "tcp:m1:7400: over tls: the peer declined: no RDMA device here",
        ),
    ],
)
def test_what_could_be_better(machine, topic, text):
    lines = list(examine(machine, CONFIG))
    assert Mark.WRONG not in {line.mark for line in lines}
    (line,) = [line for line in lines if line.mark is Mark.NOTE]
    assert (line.topic, text in line.text) == (topic, True), line


def test_infiniband_needs_no_address_in_its_table():
    ib = port(infiniband=True, gids=[Gid(0, bytes.fromhex("fe80000000000000b8599f0300fc6b3e"), False)])
    assert {line.mark for line in examine(Fake(table=[ib]), CONFIG)} == {Mark.OK}


NONE = Fake(hardware=(), table=[], answer=LinkInfo("tls", reason="no RDMA device here"))
NO_BINDING = Fake(hardware=(), pyverbs="cannot be loaded", answer=LinkInfo("tls", reason="pyverbs"))


@pytest.mark.parametrize("machine", [NONE, NO_BINDING])
def test_machine_without_rdma_device_passes_with_auto_only(machine):
    marks = {}
    for transport in ("auto", "rdma"):
        wanted = Config(net=NetTable(transport=transport), tls=CONFIG.tls, mount=CONFIG.mount)
        marks[transport] = {line.mark for line in examine(machine, wanted)}
    assert marks == {"auto": {Mark.OK, Mark.NOTE}, "rdma": {Mark.OK, Mark.NOTE, Mark.WRONG}}


def test_verbs_are_not_looked_at_if_nobody_wants_them():
    broken = Fake(pyverbs="cannot be loaded", answer=LinkInfo("tls"))
    lines = list(examine(broken, Config(mount=CONFIG.mount, tls=CONFIG.tls)))
    assert Mark.WRONG not in {line.mark for line in lines}
    assert [line.next for line in lines if line.topic == "rdma"] == [
        "to check whether RDMA would work: shoal doctor --transport auto"
    ]


def shoal(*arguments):
    return subprocess.run(
        [sys.executable, "-m", "shoalfs", *arguments], capture_output=True, text=True, check=False, timeout=60
    )


@pytest.mark.long
def test_the_command_on_this_machine():
    done = shoal("doctor", "--transport", "auto", "-o", "json")
    assert done.returncode in (0, 1), done.stderr
    rows = json.loads(done.stdout)
    assert [list(row) for row in rows] == [["mark", "topic", "text", "next"]] * len(rows)
    assert {"fuse", "pyverbs"} <= {row["topic"] for row in rows}
    assert done.returncode == any(row["mark"] == "wrong" for row in rows)


@pytest.mark.long
def test_a_mistake_in_its_options_is_one_line():
    done = shoal("doctor", "--transport", "carrier-pigeon")
    assert done.returncode == 2
    assert done.stderr.count("\n") == 1


@pytest.mark.parametrize(
    ("release", "first"), [("5.14.0-427.el9", "5.16"), ("6.8.0-45-generic", "6.9"), ("6.12", "6.16")]
)
def test_older_kernel_has_its_limits_named(release, first):
    notes = [line.text for line in examine(Fake(release=release), CONFIG) if line.mark is Mark.NOTE]
    assert notes[0].startswith(f"before {first}:")
    assert LIMITS[-1].cost in notes[-1]


def test_manual_has_the_same_kernel_limits():
    manual = (Path(__file__).parents[4] / "docs/guide/install.md").read_text()
    assert "".join(f"| {limit.before} | {limit.cost} |\n" for limit in LIMITS) in manual


def test_units_of_a_package_start_its_command_whose_label_is_read(tmp_path, monkeypatch):
    """The package's interpreter has the label of a library."""
    command, python, units = tmp_path / "shoal", tmp_path / "100%/python", tmp_path / "etc/systemd/system"
    command.write_text(f"#!{python}\n")
    units.mkdir(parents=True)
    (units / "shoal-mds.service").write_text(shipped.text("shoal-mds.service", str(python)))
    monkeypatch.setattr("shoalfs.process.interpreter._COMMAND", str(command))
    (units / "shoal-tier.service").write_text(shipped.text("shoal-tier.service", str(python)))
    assert selinux.examine(tmp_path) is None
    (tmp_path / "sys/fs/selinux").mkdir(parents=True)
    (tmp_path / "sys/fs/selinux/enforce").write_text("1")
    labels = {str(command): b"system_u:object_r:bin_t:s0\0", str(python): b"system_u:object_r:lib_t:s0\0"}
    monkeypatch.setattr("os.getxattr", lambda path, name: labels[path])
    found = selinux.examine(tmp_path)
    assert found.is_enforcing
    assert [(one.program, one.type) for one in found.started] == [(str(python), "lib_t"), (str(command), "bin_t")]
