"""States of whole clusters that earlier releases stored, in tests/compat: unpacking them, and what must be found there.

Each has a directory of its name with `state.tar.xz`, the state directory of a `shoal up` that was stopped in order, and
`manifest.json`, what :func:`describe` said of the mount before that.

Those named `killed-...` are as after a power cut: all processes were killed, and each store goes back to a checkpoint
from before the files were made. Their `replayed.json` is what replayed.py gave with their own release, which was 0.2.0
for log entry 9 and 0.7.0 for 16.
"""

import hashlib
import json
import os
import stat
import tarfile
from contextlib import closing
from pathlib import Path
from typing import Any

from msgspec.structs import replace

from harness.waits import until_leased
from shoalfs.mds.store import keys, records
from shoalfs.mds.store.lmdb_store import LmdbStore

COMPAT = Path(__file__).parents[2] / "compat"
STATE = "state.tar.xz"
MANIFEST = "manifest.json"


def releases() -> list[str]:
    """The names of all that are kept."""
    return sorted(path.parent.name for path in COMPAT.glob(f"*/{STATE}"))


def unpack(release: str, parent: Path) -> dict[str, Any]:
    """Have the state in the directory ``state`` of ``parent``; returns the manifest."""
    with tarfile.open(COMPAT / release / STATE) as archive:
        archive.extraction_filter = tarfile.tar_filter
        archive.extractall(parent)
    if len(nodes := sorted(parent.glob("state/data/mds-*"))) > 1:
        for node in nodes:
            _move_members(node / "store", parent / "state")
    manifest: dict[str, Any] = json.loads((COMPAT / release / MANIFEST).read_text())
    return manifest


def node_address(state: Path, node: int) -> str:
    return f"unix:{state}/sock/mds-{node}.sock"


def _move_members(path: Path, state: Path) -> None:
    """The nodes of a group know each other by their sockets, in the directory where the state was made."""
    with closing(LmdbStore.open(str(path))) as store, store.write() as txn:
        group = records.MEMBERS.require(txn, keys.MEMBERS)
        places = [(one, node_address(state, one.node)) for one in group.members]
        moved = tuple(replace(one, peer_address=address, client_address=address) for one, address in places)
        records.MEMBERS.store(txn, keys.MEMBERS, replace(group, members=moved))


def describe(root: Path) -> dict[str, Any]:
    """Every name below ``root`` (which is "./."), in hex, with all that is promised about it."""
    start = os.fsencode(root)
    paths = [start]
    for directory, subdirectories, files in os.walk(start):
        paths += [os.path.join(directory, name) for name in subdirectories + files]
    return {(b"./" + os.path.relpath(path, start)).hex(): _of_inode(path) for path in paths}


def _of_inode(path: bytes) -> dict[str, Any]:
    if stat.S_ISDIR(os.lstat(path).st_mode):
        until_leased(Path(os.fsdecode(path)))
    status = os.lstat(path)
    told: dict[str, Any] = {
        "mode": status.st_mode,
        "nlink": status.st_nlink,
        "uid": status.st_uid,
        "gid": status.st_gid,
        "size": status.st_size,
        "mtime_ns": status.st_mtime_ns,
        "rdev": status.st_rdev,
    }
    if stat.S_ISREG(status.st_mode):
        with open(path, "rb") as file:
            told["sha256"] = hashlib.file_digest(file, "sha256").hexdigest()
    if stat.S_ISLNK(status.st_mode):
        told["target"] = os.readlink(path).hex()
    else:
        names = sorted(os.listxattr(path, follow_symlinks=False))
        told["xattrs"] = {name: os.getxattr(path, name, follow_symlinks=False).hex() for name in names}
    return told


def assert_holds(manifest: dict[str, Any], root: Path) -> None:
    """Fail with the first differences between what was stored and what is there."""
    found = describe(root)
    differences = [
        f"{bytes.fromhex(name)!r}: {field}: stored {kept!r:.200}, found {is_there!r:.200}"
        for name in sorted(manifest.keys() | found.keys())
        for field in sorted(manifest.get(name, {}).keys() | found.get(name, {}).keys())
        if (kept := manifest.get(name, {}).get(field)) != (is_there := found.get(name, {}).get(field))
    ]
    assert not differences, "\n".join(differences[:20])
