"""The interpreter of this process, and that of the release which is installed now.

pip upgrades an environment in place, so they are the same. A .deb or .rpm leaves each build's directory to its
processes, and has a link beside them to the installed interpreter (`release/files/activate.sh`).
"""

import os
import sys
from typing import Final

_COMMAND: Final = "/usr/bin/shoal"


def _is_bundled() -> bool:
    return os.path.exists(f"{os.path.realpath(sys.executable)}._pth")


def keep_own_python() -> None:
    """Make this process start its helpers from its own build, wherever that link will lead."""
    if _is_bundled():
        sys.executable = os.path.realpath(sys.executable)


def installed_python() -> str:
    """The path of Python for what outlasts an upgrade: units of systemd, and handovers."""
    link = os.path.join(os.path.dirname(sys.prefix), "python")
    return link if _is_bundled() and os.path.islink(link) else sys.executable


def service_command(python: str = "") -> list[str]:
    """How a unit of systemd starts the shoalfs of this interpreter, by default the installed one. That of a package is
    below /usr/lib, where SELinux takes it for a library, and would confine the service like systemd itself."""
    python = python or installed_python()
    first = os.fsencode(f"#!{python}\n")
    try:
        with open(_COMMAND, "rb") as file:
            is_its = file.read(len(first)) == first
    except OSError:
        is_its = False
    return [_COMMAND] if is_its else [python, "-P", "-m", "shoalfs"]
