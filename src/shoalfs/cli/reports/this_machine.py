"""ThisMachine: what `shoal doctor` finds out about this machine."""

import os
import pwd
import resource
import shutil
import socket
import stat
from collections.abc import Iterable, Sequence
from contextlib import closing, suppress
from datetime import datetime
from typing import Final

import trio

from shoalfs.base.errors import PeerUnreachable, ShoalError, UserError
from shoalfs.base.limits import DIAL_TIMEOUT_MS
from shoalfs.cli.reports import backups, selinux
from shoalfs.cli.reports.fallbacks import Fallback, fallbacks
from shoalfs.cli.reports.host_checks import cannot_mount
from shoalfs.fs.native.packages import Packages, install_command, this_system
from shoalfs.host import mount_helper_link, nfs_exports, wait_settings
from shoalfs.host.connection import Reach, call, carriers_of
from shoalfs.mds.client.roster import single_error
from shoalfs.mds.messages.backups import BackupStatus
from shoalfs.process.config import Config
from shoalfs.transport.carriers.tls import own_certificate_ends
from shoalfs.transport.native import loading
from shoalfs.transport.rdma import sysfs
from shoalfs.transport.rdma.port_table import DevicePort, Fabric, Port
from shoalfs.transport.rpc.client_pool import open_network
from shoalfs.transport.wire.link import LinkInfo
from shoalfs.transport.wire.session import Hello

_FUSE: Final = "/dev/fuse"
_FUSE_CONF: Final = "/etc/fuse.conf"
_CAP_SYS_ADMIN: Final = 1 << 21
_VERBS: Final = "/dev/infiniband"
_HUGE_PAGES_FREE: Final = "/sys/kernel/mm/hugepages/hugepages-2048kB/free_hugepages"


class ThisMachine:
    """See :class:`~shoalfs.cli.reports.host_checks.Machine`."""

    def fuse_device(self) -> str:
        return _cannot_open(_FUSE)

    def user_name(self) -> str:
        """A process with CAP_SYS_ADMIN mounts without fusermount3, and one that is not set-user-id is a proxy."""
        with suppress(KeyError):
            pwd.getpwuid(os.getuid())
            return ""
        helper = shutil.which("fusermount3")
        if int(_own_status()["CapEff"], 16) & _CAP_SYS_ADMIN or not (helper and os.stat(helper).st_mode & stat.S_ISUID):
            return ""
        return f"user {os.getuid()} has no name, and fusermount3 mounts only for users that have one"

    def mount_right(self) -> str:
        status = _own_status()
        if int(status["CapEff"], 16) & _CAP_SYS_ADMIN:
            return ""
        if not int(status["CapBnd"], 16) & _CAP_SYS_ADMIN:
            return "no process here can have CAP_SYS_ADMIN"
        return "no-new-privileges keeps CAP_SYS_ADMIN from fusermount3" if status.get("NoNewPrivs") == "1" else ""

    def kernel_release(self) -> str:
        return os.uname().release

    def wait_settings(self) -> wait_settings.WaitSettings:
        return wait_settings.read()

    def fallbacks(self) -> Iterable[Fallback]:
        return fallbacks()

    def exports(self) -> Sequence[nfs_exports.Export]:
        return nfs_exports.exports()

    def program(self, name: str) -> bool:
        return shutil.which(name) is not None

    def install(self, packages: Packages) -> str:
        return install_command(packages, this_system())

    def fuse_binding(self) -> str:
        try:
            from shoalfs.fs.fuse import binding  # noqa: F401
        except UserError as error:
            return f"cannot be loaded: {error.__cause__ or error}"
        return ""

    def native_extension(self) -> str:
        try:
            for name in (
                "transport.carriers._payloads",
                "fs.engine._read_engine",
                "chunkserver.native._chunk_reads",
                "mds.raft._appender",
                "mds.readers._store_reads",
            ):
                loading.load(f"shoalfs.{name}", object)
            from shoalfs.fs.native import loader  # noqa: F401
        except UserError as error:
            return str(error.__cause__)
        return ""

    def mount_helper(self) -> str:
        if os.path.exists(mount_helper_link.PLACE):
            return ""
        try:
            return f"sudo {mount_helper_link.command()}"
        except UserError as error:
            return str(error)

    def erasure_library(self) -> bool:
        from shoalfs.base import erasure

        return erasure.is_there()

    def users_may_allow_other(self) -> bool:
        if os.geteuid() == 0:
            return True
        try:
            with open(_FUSE_CONF, encoding="utf-8", errors="replace") as file:
                return any(line.strip() == "user_allow_other" for line in file)
        except OSError:
            return False

    def open_files_max(self) -> int:
        _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
        return 1 << 30 if hard == resource.RLIM_INFINITY else hard

    def memlock_bytes(self) -> int | None:
        _, hard = resource.getrlimit(resource.RLIMIT_MEMLOCK)
        return None if hard == resource.RLIM_INFINITY or os.geteuid() == 0 else hard

    def huge_pages_free(self) -> int:
        try:
            with open(_HUGE_PAGES_FREE, encoding="ascii") as file:
                return int(file.read())
        except OSError:
            return 0

    def selinux(self) -> selinux.Selinux | None:
        return selinux.examine()

    def rdma_hardware(self) -> Sequence[str]:
        return sysfs.kernel_devices()

    def module(self, name: str) -> bool:
        shown = {"fuse": "/sys/class/misc/fuse", "ib_uverbs": "/sys/class/infiniband_verbs"}
        return os.path.exists(f"/sys/module/{name}") or os.path.exists(shown.get(name, ""))

    def verbs_device(self) -> str:
        try:
            names = sorted(name for name in os.listdir(_VERBS) if name.startswith("uverbs"))
        except OSError as error:
            return f"{_VERBS}: {error.strerror}"
        if not names:
            return f"{_VERBS}: contains no uverbs device: no driver has found a device"
        troubles = [_cannot_open(f"{_VERBS}/{name}") for name in names]
        return troubles[0] if all(troubles) else ""

    def binding(self) -> str:
        try:
            from shoalfs.transport.rdma import queue_pair  # noqa: F401
        except ImportError as error:
            return f"cannot be loaded: {error}"
        return ""

    def device_table(self) -> Sequence[DevicePort]:
        from shoalfs.transport.rdma.ports import DeviceTable

        with closing(DeviceTable()) as table:
            return table.read()

    def local_ips(self, address: str) -> list[str]:
        host, _, port = address.removeprefix("tcp:").rpartition(":")
        try:
            found = socket.getaddrinfo(host.strip("[]"), int(port) or 1, type=socket.SOCK_DGRAM)
        except OSError:
            return []
        return [ip for ip in (_way_out(family, place) for family, _, _, _, place in found[:1]) if ip]

    def port(self, table: Sequence[DevicePort], local_ip: str, fabric: Fabric) -> Port:
        return sysfs.find_port(table, local_ip, fabric)

    def queue_pair(self, local_ip: str, fabric: Fabric, *, accepts: bool) -> None:
        from shoalfs.transport.rdma.queue_pair import process_verbs

        for pulls in {False, accepts}:
            process_verbs().pair(local_ip, "doctor", pulls=pulls, fabric=fabric).close()

    def tls(self, config: Config) -> datetime | None:
        return None if config.tls.paths is None else own_certificate_ends(config.tls.paths)

    def membership(self, config: Config) -> str:
        from shoalfs.mds.client import renewal

        assert config.cluster.files is not None
        try:
            trio.run(renewal.check_clock, config.cluster.files)
            trio.run(renewal.check_accepted, config.cluster.files)
        except (ShoalError, UserError) as error:
            return str(error)
        return ""

    def backups(self, config: Config) -> BackupStatus | None:
        own = str(config.mds.peers.get(config.mds.node, config.mds.listen))
        reach = Reach((own,), config.cluster.id_bytes, config.tls)
        try:
            return call(reach, lambda operator: backups.ask(operator, {0: own})).get(0)
        except UserError:
            return None  # the check of the certificates reports it

    def dial(self, address: str, config: Config) -> LinkInfo:
        async def ask() -> LinkInfo:
            try:
                with trio.fail_after(DIAL_TIMEOUT_MS / 1000), single_error():
                    async with open_network(carriers_of(config), Hello()) as network:
                        with closing(await network.router.dial(address)) as link:
                            await link.handshake()
                            return link.info
            except trio.TooSlowError:
                raise PeerUnreachable(f"{address}: no connection within {DIAL_TIMEOUT_MS} ms") from None

        return trio.run(ask)


def _cannot_open(path: str) -> str:
    try:
        os.close(os.open(path, os.O_RDWR | os.O_CLOEXEC))
    except OSError as error:
        return f"{path}: {error.strerror}"
    return ""


def _way_out(family: int, place: tuple[object, ...]) -> str:
    """The address that the kernel would send from; nothing is sent. "" if there is no route, or if it is the loopback
    address."""
    with socket.socket(family, socket.SOCK_DGRAM) as sock:
        try:
            sock.connect(place)
        except OSError:
            return ""
        ip = str(sock.getsockname()[0])
    return "" if ip.startswith("127.") or ip == "::1" else ip


def _own_status() -> dict[str, str]:
    with open("/proc/self/status", encoding="ascii", errors="replace") as file:
        return {key: value.strip() for key, _, value in (line.partition(":") for line in file)}


def require_fuse() -> None:
    """Raise UserError, with the remedy, if this machine cannot mount."""
    if trouble := cannot_mount(ThisMachine()):
        raise UserError(trouble)
