"""Makes systemd stop a mount after the programs that use it, and before the network and this machine's servers.

Two things are needed, both for mounts of root:

- systemd takes a FUSE mount for local unless libmount's table (/run/mount/utab) has ``_netdev`` for it. mount(8) enters
  the source of fstab there, and libmount ignores that entry, because the kernel shows another source. So the mount
  enters itself. With an entry, umount(8) also looks up the type of the mount, and so finds its helper.
- A process in the background belongs to the session or the unit that started it. systemd would stop it with the
  session, or not wait for it at all. So it gets a scope of its own, which is stopped after the mount point's unit.
"""

import glob
import os
import secrets
import subprocess
from typing import Final

from shoalfs.host import joined, mount_helper_link, mountinfo
from shoalfs.process.progress import say

_BOOTED: Final = "/run/systemd/system"  # sd_booted(3)
_NEEDED: Final = "network.target network-online.target shoal-mds.service shoal-chunkserver.service"
_STOP_S: Final = 150  # as in shoal-mount@.service
_OUTLIVES_OOM: Final = "--property=OOMPolicy=continue"  # likewise
_ANSWER_S: Final = 30.0


def has_systemd() -> bool:
    """Whether systemd runs this machine, and this process may make units."""
    return os.geteuid() == 0 and os.path.isdir(_BOOTED)


def server_unit(kind: str, config: str) -> str:
    """The unit of a server, if another cluster on this machine has the plain name, or it is of a further filesystem."""
    return f"shoal-{kind}-{joined.name_of(config).replace('@', ':')}.service"  # "@" would make it an instance


def registration(mounted: mountinfo.Mount) -> list[str]:
    """The command that enters the mount into libmount's table; empty if nothing would read the entry."""
    if not has_systemd() and not (os.geteuid() == 0 and os.path.exists(mount_helper_link.UMOUNT_PLACE)):
        return []
    flags = "_netdev,helper=fuse.shoalfs" if mounted.cluster_of_all else "_netdev"  # a tmpfs has no helper of its own
    options = ["--fake", "--internal-only", "--no-canonicalize", f"--options={flags}", f"--types={mounted.fstype}"]
    return ["mount", *options, "--", mounted.source, mounted.point]


def register(point: str) -> None:
    """Run the :func:`registration` of the mount at ``point``."""
    mounted = mountinfo.mounted_at(point, mountinfo.mounts())
    try:
        if mounted is not None and (command := registration(mounted)):
            _output(*command)
    except (OSError, subprocess.SubprocessError) as error:
        say(f"{point}: systemd takes this mount for local: unmount it before a shutdown: {error}")


def scope_for(point: str) -> list[str]:
    """The words to put before the command that serves ``point``; systemd-run executes it in the same process. Empty
    without systemd, and if this command is itself that of a unit, which expects the process among its own."""
    if not has_systemd() or os.environ.get("SYSTEMD_EXEC_PID") == str(os.getpid()):
        return []
    scope = ["systemd-run", "--scope", "--quiet", "--collect"]
    try:
        unit = _output("systemd-escape", "--path", "--suffix=mount", point)
        try:
            _output(*scope, _OUTLIVES_OOM, "true")
            scope.append(_OUTLIVES_OOM)
        except subprocess.CalledProcessError:  # before systemd 253, which stops no scope for an OOM kill
            _output(*scope, "true")  # in a chroot, say, systemd is visible and cannot be used
    except (OSError, subprocess.SubprocessError) as error:
        say(f"{point}: systemd will not wait for this mount: unmount it before a shutdown: {error}")
        return []
    before = unit.replace("\\", "\\\\")  # systemd-run unescapes the value
    servers = [server_unit(kind, config) for config in joined.configs() for kind in ("mds", "chunkserver")]
    servers += sorted(map(os.path.basename, glob.glob("/etc/systemd/system/shoal-*:*.service")))
    return [
        *scope,
        f"--unit=shoal-mount-{secrets.token_hex(4)}",
        f"--description=shoalfs mount at {point}",
        f"--property=After={' '.join([_NEEDED, *servers])}",
        f"--property=Before={before} remote-fs.target",
        f"--property=TimeoutStopSec={_STOP_S}",
        "--",
    ]


def _output(*command: str) -> str:
    done = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, timeout=_ANSWER_S, check=True)
    return done.stdout.decode().strip()
