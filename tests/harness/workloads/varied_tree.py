"""A tree with everything that a copy has to keep."""

import os
import random
import stat
from pathlib import Path

from harness.daemons import stored


def make(top: Path, *, large_bytes: int = 5_000_000) -> Path:
    chance = random.Random(1)
    (top / "a/b/empty").mkdir(parents=True)
    sizes = {"none": 0, "a/inline": 100, "a/b/chunk": 110_000, "large": large_bytes, "ü +%20#?[*].txt": 3, "n" * 200: 1}
    for name, size_bytes in sizes.items():
        (top / name).write_bytes(chance.randbytes(size_bytes))
    (top / "hole").touch()
    os.truncate(top / "hole", 2_000_000)
    os.link(top / "a/b/chunk", top / "linked")
    (top / "a/symlink").symlink_to("../../nowhere")
    for name, mode in (("a/inline", 0o400), ("large", 0o751), ("a/b", 0o550)):
        os.setxattr(top / name, "user.label", b"\xff\0cat")
        (top / name).chmod(mode)
    return top


def kept(top: Path, *, by_bucket: bool = False) -> dict[bytes, dict]:
    """What is the same in a copy. A bucket keeps neither hard links nor the times of all directories."""
    found = {}
    for name, fields in stored.describe(top).items():
        is_dir = stat.S_ISDIR(fields["mode"])
        if bytes.fromhex(name) != b"./." and not (by_bucket and is_dir):
            ignored = ("size", "nlink") if is_dir else ("nlink",) if by_bucket else ()
            found[bytes.fromhex(name)] = {key: value for key, value in fields.items() if key not in ignored}
    return found
