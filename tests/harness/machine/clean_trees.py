"""The ready-made packages, and trees of Debian that have neither a compiler nor Python."""

import os
import shutil
import subprocess
from pathlib import Path

CHECKOUT = Path(__file__).parents[3]
KEPT = CHECKOUT / ".shoal/release/tests"
# What it writes goes into memory, and its processes and mounts end with its namespaces.
_ENTER = """
tree=$1 place=$2 dist=$3 checkout=$4
shift 4
mount -t tmpfs place "$place"
cd "$place"
mkdir upper work root
mount -t overlay -o "lowerdir=$tree,upperdir=upper,workdir=work" tree root
cd root
mkdir dist tests old
mount --bind -o ro "$dist" dist
mount --bind -o ro "$checkout/tests/package" tests
mount -t proc proc proc
mount -t sysfs -o ro sysfs sys
mount -t tmpfs -o mode=755 devices dev
mount -t tmpfs data srv
cp -a /dev/null /dev/zero /dev/urandom /dev/fuse dev
chmod 666 dev/fuse
mkdir -m 1777 dev/shm
ln -s /proc/self/fd dev/fd
ln -sf ../proc/self/mounts etc/mtab
ip link set lo up
eval "$BEFORE"
pivot_root . old
cd /
/bin/umount -l /old
exec env -i PATH=/usr/sbin:/usr/bin:/sbin:/bin HOME=/root "$@"
"""


def package(pattern: str) -> Path:
    (found,) = Path(os.environ["SHOAL_TEST_DIST"]).glob(pattern)
    return found


def debian(suite: str) -> Path:
    """Made once. It has what the packages depend on."""
    tree, partial = KEPT / suite, KEPT / "partial"
    if not tree.exists():
        shutil.rmtree(partial, ignore_errors=True)
        KEPT.mkdir(parents=True, exist_ok=True)
        mirror = (
            f"deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] http://deb.debian.org/debian {suite} main"
        )
        subprocess.run(
            ["mmdebstrap", "--variant=apt", "--include=fuse3,mount,ca-certificates", suite, partial, mirror], check=True
        )
        partial.rename(tree)
    return tree


def run_in(tree: Path, place: Path, *command: str, before: str = "") -> None:
    """The packages are in /dist there, and tests/package in /tests. ``before``: a command of this machine, which runs
    in the tree's root directory."""
    namespaces = ("unshare", "--mount", "--net", "--pid", "--fork", "--kill-child")
    arguments = (tree, place, os.environ["SHOAL_TEST_DIST"], CHECKOUT, *command)
    subprocess.run([*namespaces, "sh", "-ec", _ENTER, "-", *arguments], env=os.environ | {"BEFORE": before}, check=True)
