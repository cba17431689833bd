"""Debian's kernels, fetched and unpacked for guests. As a program it prepares that of tests/rdma/guest/build:

python -m harness.machine.kernels KERNEL MODULES MODULE...
"""

import fcntl
import lzma
import shutil
import subprocess
import sys
from itertools import chain
from pathlib import Path

from release.inputs import PROCESSORS
from release.pinning import private_apt

from harness.machine.clean_trees import KEPT

SUITES = {"old": "bookworm", "new": "trixie-backports"}
"""Linux 6.1, and the newest one. The second suite also keeps the releases from 6.16 on."""


def output(*command, **options) -> str:
    return subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True, **options).stdout


def _packages(apt: tuple[str, ...], name: str) -> list[str]:
    """The package, and those of its dependencies that a kernel is divided into."""
    lines = (line.split() for line in output("apt-cache", *apt[2:], "depends", name).splitlines())
    parts = ("linux-image-", "linux-base-", "linux-binary-", "linux-modules-")
    needed = [words[1] for words in lines if words[0] == "Depends:" and words[1].startswith(parts)]
    return [name, *(one for part in needed for one in _packages(apt, part))]


def kernel(processor: str, suite: str, name: str) -> Path:
    """Unpacked once, with busybox if the suite has it. The link `vmlinuz` is made last."""
    place = KEPT / f"{suite}-{name}"
    KEPT.mkdir(parents=True, exist_ok=True)
    with open(KEPT / "kernels.lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # several steps of a check need kernels, and there is one private apt
        if (place / "vmlinuz").exists():
            return place
        shutil.rmtree(place, ignore_errors=True)
        (place / "usr/lib").mkdir(parents=True)
        apt = private_apt(PROCESSORS[processor], suite)
        busybox = () if suite.endswith("-backports") else ("busybox-static",)
        output(*apt, "download", *set(_packages(apt, name)), *busybox, cwd=place)
        for one in place.glob("*.deb"):
            output("dpkg-deb", "-x", one, place)
            one.unlink()
        if not (place / "lib").exists():
            (place / "lib").symlink_to("usr/lib")
        output("depmod", "-b", place, next((place / "lib/modules").iterdir()).name)
        image = next(chain(place.glob("boot/vmlinuz-*"), place.glob("lib/modules/*/vmlinuz")))
        (place / "vmlinuz").symlink_to(image.relative_to(place))
    return place


def add_modules(unpacked: Path, place: Path, *names: str) -> None:
    """Put these modules and what they need into ``place``, named in the order in which they are to be loaded."""
    place.mkdir()
    release = next((unpacked / "lib/modules").iterdir()).name
    plan = output("modprobe", "-d", unpacked, "-S", release, "--show-depends", "-a", *names)
    files = dict.fromkeys(Path(line.split()[1]) for line in plan.splitlines() if line.startswith("insmod"))
    for number, file in enumerate(files):
        content = file.read_bytes()
        (place / f"{number:02}.ko").write_bytes(lzma.decompress(content) if file.suffix == ".xz" else content)


def named(word: str) -> Path:
    """``word``: one of SUITES, or a release such as 6.18.15."""
    if word in SUITES:
        return kernel("x86_64", SUITES[word], "linux-image-amd64")
    return kernel("x86_64", SUITES["new"], f"linux-image-{word}+deb13-amd64")


if __name__ == "__main__":
    print(chosen := named(sys.argv[1]))
    add_modules(chosen, Path(sys.argv[2]), *sys.argv[3:])
