"""The options of mount(8) and fstab(5), as settings of the configuration."""

import difflib
import os
from typing import Final

import msgspec

from shoalfs.base.errors import UserError
from shoalfs.process.config import MountTable, TlsTable

_IGNORED: Final = frozenset(
    [
        "silent",
        "loud",
        "rw",
        "defaults",
        "auto",
        "noauto",
        "user",
        "users",
        "nouser",
        "owner",
        "group",
        "nofail",
        "_netdev",
        "dev",
        "nodev",
        "suid",
        "nosuid",
        "exec",
        "norelatime",
        "nostrictatime",
        "diratime",
        "nodiratime",
        "lazytime",
        "nolazytime",
        "iversion",
        "noiversion",
        "mand",
        "nomand",
    ]
)
"""Options that mount(8) and fstab(5) pass to every filesystem, and that change nothing here."""
_OF_MOUNT_8: Final[dict[str, tuple[str, object]]] = {
    "ro": ("read_only", True),
    "noexec": ("no_exec", True),
    "nolock": ("no_lock", True),
    "noatime": ("no_atime", True),
    "atime": ("no_atime", False),
    "relatime": ("no_atime", False),
    "strictatime": ("no_atime", False),
    "nosymfollow": ("no_symfollow", True),
    "symfollow": ("no_symfollow", False),
    "sync": ("sync", True),
    "async": ("sync", False),
    "dirsync": ("close", "durable"),
}
"""Other names of settings in [mount]. The last one given counts."""
ALL: Final = "all"  # not a setting of one mount: `cli/filesystems/mounting.py`
_SELINUX: Final = "/sys/fs/selinux"
_CONTEXTS: Final = frozenset(["context", "fscontext", "defcontext", "rootcontext", "seclabel"])


def parse_options(text: str) -> dict[str, object]:
    """The options of mount(8) as settings of [mount] and [tls]. "-" and "_" are equivalent in names.

    Raises UserError for an unknown option. Values are checked together with the configuration.
    """
    known = {
        field.encode_name: f"{table}.{field.encode_name}"
        for table, kind in (("mount", MountTable), ("tls", TlsTable))
        for field in msgspec.structs.fields(kind)
    }
    settings: dict[str, object] = {}
    for option in filter(None, text.split(",")):
        name, equals, value = option.partition("=")
        if name in _IGNORED or option == ALL or name.startswith(("x-", "X-", "comment")):
            continue
        if name == "remount":
            raise UserError("mount: remount: options of a mount cannot be changed: unmount it and mount it again")
        if name in _CONTEXTS:
            _check_no_selinux(option)
            continue
        if name in _OF_MOUNT_8 and not equals:
            setting, meant = _OF_MOUNT_8[name]
            settings[known[setting]] = meant
            continue
        key = name.replace("-", "_")
        if key not in known:
            near = difflib.get_close_matches(key, known, n=1, cutoff=0.6)
            remedy = f"did you mean {near[0]}?" if near else f"the options are ro, noexec, nolock, {', '.join(known)}"
            raise UserError(f"mount: -o {option}: unknown option: {remedy}")
        settings[known[key]] = value if equals else True
    return settings


def _check_no_selinux(option: str) -> None:
    """Ignore an SELinux label where nothing reads it, as mount(8) does. Raises UserError where SELinux is active."""
    if os.path.isdir(_SELINUX):
        raise UserError(
            f"mount: -o {option}: SELinux labels are not supported: allow the filesystem type in the policy"
        )


def known_options(text: str) -> str:
    """The options in ``text`` that are known."""
    kept = []
    for option in filter(None, text.split(",")):
        try:
            parse_options(option)
        except UserError:
            continue
        kept.append(option)
    return ",".join(kept)
