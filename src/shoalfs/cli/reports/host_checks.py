"""The checks of `shoal doctor`, and how it reports their results.

:class:`Machine` is the interface to a machine, `cli/reports/this_machine.py` the real one. The main rule: a line about
a problem names the next command to run, or the one thing to change.
"""

import enum
import re
import shlex
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Final, Protocol

from shoalfs.base.errors import NotAllowed, ShoalError, UserError
from shoalfs.base.limits import CONNECTIONS_MAX, MIB
from shoalfs.cli.reports import backups, selinux
from shoalfs.cli.reports.certificates import ends_soon, how_to_renew
from shoalfs.cli.reports.fallbacks import Fallback
from shoalfs.fs.native.packages import AGAIN, ERASURE, FUSE, READY_MADE, Packages, compiler
from shoalfs.host import kernel_limits, nfs_exports
from shoalfs.host.mountpoint import IN_CONTAINER
from shoalfs.host.wait_settings import WaitSettings
from shoalfs.mds.messages.backups import BackupStatus
from shoalfs.process.config import Config
from shoalfs.transport.rdma.memory import BLOCK_BYTES, SLAB_BLOCKS
from shoalfs.transport.rdma.port_table import DevicePort, Fabric, NoVerbs, Port
from shoalfs.transport.wire.link import LinkInfo
from shoalfs.version import __version__

_MEMLOCK_BYTES: Final = SLAB_BLOCKS * BLOCK_BYTES
_MTU_WANTED_BYTES: Final = 4096
_HUGE_PAGES: Final = -(-_MEMLOCK_BYTES // (2 * MIB))


class Mark(enum.Enum):
    OK = "ok"
    NOTE = "note"  # works, but could be better; or is not in use
    WRONG = "WRONG"


@dataclass(frozen=True)
class Line:
    """The result of one check. ``next``: a command, or what to change."""

    mark: Mark
    topic: str
    text: str
    next: str = ""


class Machine(Protocol):
    """What the checks ask of a machine. Methods that return text return the problem, or "" if all is well."""

    def fuse_device(self) -> str:
        """Whether /dev/fuse can be opened."""

    def user_name(self) -> str:
        """Whether this user has the name that fusermount3 needs."""

    def mount_right(self) -> str:
        """Whether this process, or a setuid fusermount3 that it starts, can have the capability to mount."""

    def kernel_release(self) -> str: ...

    def wait_settings(self) -> WaitSettings: ...

    def fallbacks(self) -> Iterable[Fallback]: ...

    def exports(self) -> Sequence[nfs_exports.Export]:
        """The shoalfs mounts that this machine exports. Raises OSError."""

    def program(self, name: str) -> bool:
        """Whether the program is on PATH."""

    def install(self, packages: Packages) -> str:
        """The command that installs these packages on this machine."""

    def fuse_binding(self) -> str:
        """Whether pyfuse3 can be loaded."""

    def native_extension(self) -> str:
        """Whether the native extensions can be loaded."""

    def mount_helper(self) -> str:
        """What makes mount(8) find shoalfs; empty if it does already."""

    def erasure_library(self) -> bool: ...

    def users_may_allow_other(self) -> bool:
        """Whether this user may let others use the mount: as root, or by fuse.conf."""

    def open_files_max(self) -> int: ...

    def memlock_bytes(self) -> int | None:
        """How much memory this process may lock; None: no limit."""

    def huge_pages_free(self) -> int:
        """The number of free huge pages of 2 MiB."""

    def selinux(self) -> selinux.Selinux | None:
        """Return the state of SELinux, or None if it is off."""

    def rdma_hardware(self) -> Sequence[str]:
        """The RDMA devices of the kernel."""

    def module(self, name: str) -> bool:
        """Whether the kernel has the module, loaded or built in."""

    def verbs_device(self) -> str:
        """Whether a /dev/infiniband/uverbs* can be opened."""

    def binding(self) -> str:
        """Whether pyverbs can be loaded."""

    def device_table(self) -> Sequence[DevicePort]:
        """The ports of the RDMA devices. Raises NoVerbs."""

    def local_ips(self, address: str) -> list[str]:
        """The addresses of this machine from which it would reach, or at which it would serve, this tcp: address. Empty
        if the name is unknown or there is no route."""

    def port(self, table: Sequence[DevicePort], local_ip: str, fabric: Fabric) -> Port:
        """The port that serves this address. Raises NoVerbs."""

    def queue_pair(self, local_ip: str, fabric: Fabric, *, accepts: bool) -> None:
        """Create a queue pair, with all the memory that it needs, and release it. ``accepts``: also one for a server.
        Raises NoVerbs."""

    def tls(self, config: Config) -> datetime | None:
        """Return when the certificate of [tls] ends.

        Raises UserError if a file is missing or invalid, or if peers reject the certificate.
        """

    def membership(self, config: Config) -> str:
        """Whether the cluster that this machine has joined answers, has the same time, and accepts its certificate."""

    def backups(self, config: Config) -> BackupStatus | None:
        """What the metadata node of this configuration says of its periodic dumps; None if it does not."""

    def dial(self, address: str, config: Config) -> LinkInfo:
        """How a connection to this address moves bytes. Raises ShoalError, UserError."""


def examine(machine: Machine, config: Config) -> Iterator[Line]:
    """All checks, in the order in which problems have to be solved."""
    yield Line(Mark.OK, "version", f"shoalfs {__version__}")
    yield from _mounting(machine)
    # `cannot_mount` ignores this: a container's fusermount3 may be a proxy to a privileged process.
    if trouble := machine.mount_right():
        yield Line(Mark.WRONG, "right to mount", trouble, IN_CONTAINER)
    yield from _kernel(machine.kernel_release())
    yield from _waits(machine.wait_settings())
    yield from (Line(Mark.NOTE, *fallback) for fallback in machine.fallbacks())
    yield from _selinux(machine.selinux())
    yield from _nfs(machine)
    yield from _network(machine, config)
    if config.cluster.directory:
        trouble = machine.membership(config)
        yield Line(Mark.WRONG if trouble else Mark.OK, "cluster", trouble or f"a member of {config.cluster.name}")
    if config.mds.backup_dir:
        yield _backups(machine.backups(config))
    if config.net.transport == "tcp":
        yield Line(
            Mark.NOTE,
            "rdma",
            '[net] transport is "tcp": not used',
            "to check whether RDMA would work: shoal doctor --transport auto",
        )
    else:
        yield from _rdma(machine, config)
    yield from _peers(machine, config)


def examine_for_user(machine: Machine) -> Iterator[Line]:
    """Check only the kernel, for a user of others' mounts, who needs nothing else of the above."""
    yield Line(Mark.OK, "version", f"shoalfs {__version__}")
    yield Line(Mark.OK, "linux", machine.kernel_release())
    text = "not checked whether you could mount or serve: the mounts here need nothing of you"
    yield Line(Mark.NOTE, "set-up", text, "for a mount or cluster of your own: shoal doctor --all")


def _kernel(release: str) -> Iterator[Line]:
    limits = kernel_limits.limits_of(release)
    yield Line(Mark.OK, "linux", release)
    for limit in limits:
        remedy = "use a newer kernel, unless this one has backports of what you need" if limit is limits[-1] else ""
        yield Line(Mark.NOTE, "linux", f"before {limit.before}: {limit.cost}", remedy)


def _waits(found: WaitSettings) -> Iterator[Line]:
    timeouts = {"default_request_timeout": found.default_request_s, "max_request_timeout": found.max_request_s}
    for name, value in timeouts.items():
        if value:
            text = f"fs.fuse.{name} is {value}: a call that waits {found.answer_s:g} s for servers or for a lock fails"
            yield Line(Mark.NOTE, "long waits", text, f"sysctl fs.fuse.{name}=0, and mount again")
    if found.hung_task_panic and found.hung_task_s:
        text = f"kernel.hung_task_panic is set: an outage of {found.hung_task_s} s can panic a machine with a mount"
        remedy = f"sysctl kernel.hung_task_panic=0, or mount with -o outage_limit_ms={found.hung_task_s * 1000 // 4}"
        yield Line(Mark.NOTE, "long waits", text, remedy)


def _selinux(found: selinux.Selinux | None) -> Iterator[Line]:
    if found is None:
        return
    mode = "enforcing" if found.is_enforcing else "permissive"
    confined = [one for one in found.started if one.type not in selinux.UNCONFINED_TYPES]
    if not confined:
        yield Line(Mark.OK, "selinux", f"{mode}: services of shoalfs are not confined")
    for one in confined:
        who = f"{one.unit} starts" if one.unit else "a unit of systemd would start"
        text = f"{mode}: {who} {one.file}, of the type {one.type}: the policy keeps such a service from the network"
        remedy = f"semanage fcontext -a -t bin_t {shlex.quote(re.escape(one.file))}; restorecon {shlex.quote(one.file)}"
        if one.program != found.new_program:
            remedy = f"write it again with `shoal config template`, so that it starts {found.new_program}"
        yield Line(Mark.WRONG if found.is_enforcing and one.unit else Mark.NOTE, "selinux", text, remedy)


def _nfs(machine: Machine) -> Iterator[Line]:
    try:
        exports = machine.exports()
    except OSError as error:
        yield Line(Mark.NOTE, "nfs", f"not checked: {error.filename}: {error.strerror}", "sudo shoal doctor")
        return
    for export in exports:
        if export.has_delegations:
            yield Line(Mark.WRONG, "nfs", f"{export.point}: {nfs_exports.DANGER}", nfs_exports.REMEDY)
        else:
            yield Line(Mark.OK, "nfs", f"{export.point}: exported without delegations")


def _backups(status: BackupStatus | None) -> Line:
    if status is None or not status.directory:
        return Line(Mark.NOTE, "backups", "no running metadata node writes dumps", "start it, or restart it")
    if status.failure:
        return Line(Mark.WRONG, "backups", backups.failure(status), backups.REMEDY)
    return Line(Mark.OK, "backups", f"in {status.directory}, {backups.newest(status)}")


def cannot_mount(machine: Machine) -> str:
    """Why nothing can be mounted here, and what to do; empty if mounting works."""
    wrong = (line for line in _mounting(machine) if line.mark is Mark.WRONG)
    return next((f"{line.topic}: {line.text}: {line.next}" for line in wrong), "")


def _mounting(machine: Machine) -> Iterator[Line]:
    trouble = machine.fuse_device()
    if not trouble:
        yield Line(Mark.OK, "fuse", "/dev/fuse can be opened")
    elif machine.module("fuse"):
        yield Line(Mark.WRONG, "fuse", trouble, f"as root: chmod 666 /dev/fuse; {IN_CONTAINER}")
    else:
        yield Line(Mark.WRONG, "fuse", trouble, f"as root: modprobe fuse; {IN_CONTAINER}")
    if machine.program("fusermount3"):
        yield Line(Mark.OK, "fusermount3", "installed")
    else:
        yield Line(Mark.WRONG, "fusermount3", "not on PATH", machine.install(FUSE))
    if trouble := machine.user_name():
        remedy = (
            "add the user to /etc/passwd; for a container, bind that file into it, or use podman's --userns=keep-id"
        )
        yield Line(Mark.WRONG, "user", trouble, remedy)
    install = f"{READY_MADE}; or: {machine.install(compiler())}; {AGAIN}"
    if trouble := machine.native_extension():
        yield Line(Mark.WRONG, "native extension", trouble, install)
    else:
        yield Line(Mark.OK, "native extension", "loaded")
        if trouble := machine.fuse_binding():
            yield Line(Mark.WRONG, "pyfuse3", trouble, install)
    remedy = machine.mount_helper()
    if remedy:
        yield Line(Mark.NOTE, "mount helper", "missing: `mount -t shoal` and /etc/fstab do not work", remedy)
    else:
        yield Line(Mark.OK, "mount helper", "installed")
    if not machine.users_may_allow_other():
        yield Line(
            Mark.NOTE, "allow_other", "only this user will see its mounts", "echo user_allow_other >> /etc/fuse.conf"
        )
    if machine.erasure_library():
        yield Line(Mark.OK, "libisal", "installed")
    else:
        yield Line(Mark.NOTE, "libisal", "missing: erasure-coded pools cannot be used", machine.install(ERASURE))
    limit = machine.open_files_max()
    if limit < CONNECTIONS_MAX:
        yield Line(
            Mark.NOTE, "open files", f"{limit} at most, a busy server needs {CONNECTIONS_MAX}", "ulimit -n 65536"
        )
    else:
        yield Line(Mark.OK, "open files", f"{limit} at most")


def _network(machine: Machine, config: Config) -> Iterator[Line]:
    if not config.tls.ca:
        yield Line(Mark.NOTE, "tls", "none: only loopback and unix: addresses are served", "set [tls] ca, cert and key")
        return
    renew = how_to_renew(config.cluster.files)
    try:
        soon = ends_soon(machine.tls(config), datetime.now(UTC))
    except UserError as error:
        yield Line(
            Mark.WRONG, "tls", str(error), renew if config.cluster.directory else "correct [tls] ca, cert and key"
        )
        return
    text = f"certificate {config.tls.cert} of {config.tls.ca}"
    if soon:
        yield Line(Mark.NOTE, "tls", f"{text} {soon}", renew)
    else:
        yield Line(Mark.OK, "tls", text)


def _rdma(machine: Machine, config: Config) -> Iterator[Line]:
    # With "auto" on all machines, some of them have no device.
    absent = Mark.NOTE if config.net.transport == "auto" and not machine.rdma_hardware() else Mark.WRONG
    trouble = machine.binding()
    if trouble:
        remedy = f"{READY_MADE}; or build it for this Python: python -m release.pyverbs, see docs/operations/rdma.md"
        yield Line(absent, "pyverbs", trouble, remedy)
        return
    yield Line(Mark.OK, "pyverbs", "loaded")
    if not machine.module("ib_uverbs"):
        yield Line(absent, "kernel", "ib_uverbs is not loaded", "modprobe -a ib_uverbs rdma_ucm")
        return
    trouble = machine.verbs_device()
    if trouble:
        yield Line(absent, "kernel", trouble, "lspci | grep -i -e mellanox -e infiniband; rdma link show")
        return
    yield Line(Mark.OK, "kernel", "ib_uverbs is loaded, and its device can be opened")
    try:
        table = machine.device_table()
    except NoVerbs as error:
        yield Line(Mark.WRONG, "device", str(error), "ibv_devinfo")
        return
    if unknown := [name for name in machine.rdma_hardware() if all(port.device != name for port in table)]:
        text = f"{', '.join(unknown)}: the kernel has it, but libibverbs has no driver for it or cannot use it"
        remedy = "ls -l /dev/infiniband; if ibv_devinfo shows it, install shoalfs from source, with that rdma-core"
        yield Line(Mark.NOTE if table else Mark.WRONG, "device", text, remedy)
    elif not table:
        yield Line(absent, "device", "none", "rdma link show")
    if not table:
        return
    yield from _devices(table)
    yield from _memory(machine)
    yield from _addresses(machine, config, table)


def _devices(table: Sequence[DevicePort]) -> Iterator[Line]:
    useful = any(port.active for port in table)
    for port in table:
        kind = "InfiniBand" if port.infiniband else "RoCE"
        if not port.active:
            mark = Mark.NOTE if useful else Mark.WRONG
            yield Line(mark, "device", f"{port.name}: {kind}, {port.state}", f"rdma link show {port.name}")
            continue
        yield Line(Mark.OK, "device", f"{port.name}: {kind}, active, packets of {port.mtu_bytes} bytes")
        usable = [gid for gid in port.gids if port.infiniband or gid.roce_v2]
        if usable:
            yield Line(Mark.OK, "GID", f"{port.name}: {', '.join(f'{gid.index} {gid.ip}' for gid in usable)}")
        else:
            yield Line(
                Mark.WRONG,
                "GID",
                f"{port.name}: no RoCE v2 GID: its network device has no address, or is down",
                "ip address show; rdma link show",
            )
        if not port.infiniband and port.mtu_bytes < _MTU_WANTED_BYTES:
            yield Line(
                Mark.NOTE,
                "MTU",
                f"{port.name}: packets of {port.mtu_bytes} bytes, {_MTU_WANTED_BYTES} would be more efficient",
                "ip link set DEVICE mtu 4200, on all machines and switches",
            )


def _memory(machine: Machine) -> Iterator[Line]:
    limit = machine.memlock_bytes()
    if limit is None:
        yield Line(Mark.OK, "memlock", "unlimited")
    elif limit >= _MEMLOCK_BYTES:
        yield Line(Mark.OK, "memlock", f"{limit // MIB} MiB: enough for {limit // BLOCK_BYTES} connections")
    else:
        mark = Mark.WRONG if limit < 2 * BLOCK_BYTES else Mark.NOTE
        connections = limit // BLOCK_BYTES
        yield Line(
            mark,
            "memlock",
            f"{limit // 1024} KiB: enough for {connections} connections",
            "ulimit -l unlimited; LimitMEMLOCK=infinity in the systemd unit",
        )
    free = machine.huge_pages_free()
    if free < _HUGE_PAGES:
        yield Line(
            Mark.NOTE,
            "huge pages",
            f"{free} free; each process can use {_HUGE_PAGES} pages of 2 MiB",
            f"sysctl vm.nr_hugepages={_HUGE_PAGES}",
        )
    else:
        yield Line(Mark.OK, "huge pages", f"{free} free")


def _addresses(machine: Machine, config: Config, table: Sequence[DevicePort]) -> Iterator[Line]:
    """Check each address from which this machine would communicate: a port must have it, and a queue pair must work."""
    ips = dict.fromkeys(ip for address in _remote(config) for ip in machine.local_ips(address))
    if not ips:
        yield Line(
            Mark.NOTE, "addresses", "no configured address is on another machine", "name them with --config FILE"
        )
    for ip in ips:
        try:
            port = machine.port(table, ip, config.net.fabric)
        except NoVerbs as error:
            yield Line(Mark.WRONG, "address", f"{ip}: {error}", "ip address show; rdma link show")
            continue
        try:
            machine.queue_pair(ip, config.net.fabric, accepts=bool(config.mds.listen or config.chunkserver.listen))
        except NoVerbs as error:
            yield Line(Mark.WRONG, "address", f"{ip}: {port.device}/{port.number}: {error}", "ulimit -l; dmesg | tail")
        else:
            partition = f", partition {port.partition:#06x}" if port.partition else ""
            where = f"{port.device}/{port.number}, GID {port.gid_index}{partition}"
            yield Line(Mark.OK, "address", f"{ip}: {where}; a queue pair can be created")
        if port.is_guess:
            text = f"{ip} is on no IPoIB interface: {port.device}/{port.number} may be on the wrong fabric"
            yield Line(Mark.NOTE, "address", text, "set [net] rdma_device, or give the services IPoIB addresses")


def _remote(config: Config) -> list[str]:
    """The TCP addresses in the configuration: those that this machine serves, and those that it connects to."""
    served = [config.mds.listen, config.chunkserver.listen, config.chunkserver.advertise]
    named = [str(address) for address in (*metadata_nodes(config), *served) if address is not None]
    return [address for address in named if address.startswith("tcp:")]


def metadata_nodes(config: Config) -> tuple[str, ...]:
    return tuple(dict.fromkeys(map(str, (*config.mount.mds, *config.chunkserver.mds, *config.mds.peers.values()))))


def _peers(machine: Machine, config: Config) -> Iterator[Line]:
    for address in metadata_nodes(config):
        try:
            info = machine.dial(address, config)
        except NotAllowed as error:
            yield Line(Mark.WRONG, "metadata", str(error), "correct the address, or the certificates")
            continue
        except (ShoalError, UserError) as error:
            yield Line(Mark.WRONG, "metadata", str(error), "check that `shoal mds run` is running on that machine")
            continue
        if soon := ends_soon(info.peer_until, datetime.now(UTC)):
            renew = f"on that machine, {how_to_renew(config.cluster.files)}"
            yield Line(Mark.NOTE, "metadata", f"{address}: its certificate {soon}", renew)
        over = f"over {info.carrier} {info.device}".rstrip()
        reason = f": {info.reason}" if info.reason else ""
        yield Line(Mark.NOTE if reason else Mark.OK, "metadata", f"{address}: {over}{reason}")
