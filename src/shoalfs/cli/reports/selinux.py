"""The SELinux types of the programs that systemd starts for shoalfs.

The policy of RHEL and Fedora runs a service unconfined only if its program has the type `bin_t` or `usr_t`. With any
other it stays in systemd's own domain, which may not connect to the ports of a cluster. Commands in a shell work.
"""

import os
import re
from pathlib import Path
from typing import Final, NamedTuple

from shoalfs.process.interpreter import service_command

UNCONFINED_TYPES: Final = ("bin_t", "usr_t")
_PROGRAM: Final = re.compile(r'^ExecStart=(?:"([^"\n]*)"|(/\S*))', re.MULTILINE)


class Started(NamedTuple):
    """A program that a unit starts, with its SELinux type.

    If ``unit`` is empty there is none yet, and a new one would start ``program``. ``file`` is that program behind all
    links.
    """

    unit: str
    program: str
    file: str
    type: str


class Selinux(NamedTuple):
    is_enforcing: bool
    started: list[Started]
    new_program: str  # of units that are written now


def examine(root: Path = Path("/")) -> Selinux | None:
    """Return the mode of SELinux and the types of the started programs, or None if SELinux is off."""
    try:
        is_enforcing = (root / "sys/fs/selinux/enforce").read_text().strip() == "1"
    except FileNotFoundError:
        return None
    units, new = sorted(root.glob("etc/systemd/system/shoal-*.service")), service_command()[0]
    programs = [(str(unit), program) for unit in units for program in _programs(unit)] or [("", new)]
    return Selinux(is_enforcing, [Started(*one, os.path.realpath(one[1]), _type(one[1])) for one in programs], new)


def _programs(unit: Path) -> list[str]:
    if not os.access(unit, os.R_OK):
        return []
    found = _PROGRAM.findall(unit.read_text(errors="replace"))
    return [*dict.fromkeys((quoted or plain).replace("%%", "%") for quoted, plain in found)]


def _type(program: str) -> str:
    """Return the type in a program's label, such as bin_t in `system_u:object_r:bin_t:s0`."""
    try:
        label = os.getxattr(program, "security.selinux").decode(errors="replace").rstrip("\0")
    except OSError as error:
        return f"unknown ({error.strerror})"
    return label.split(":")[2] if label.count(":") >= 2 else label
