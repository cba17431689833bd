"""The container images, booted by QEMU: with Debian 11's Linux 5.10, and on ARM64 with pages of 16 KiB."""

import json
import random
import shutil
import subprocess
import tarfile
from pathlib import Path

import pytest
from release.inputs import PROCESSORS, PYTHON

from harness.machine.clean_trees import KEPT, package
from harness.machine.kernels import add_modules, kernel, output
from harness.workloads import races
from shoalfs.base import erasure

GUESTS = {
    "Linux 5.10": ("x86_64", "bullseye", "linux-image-amd64", "-cpu max,-pclmulqdq", "ttyS0"),
    "ARM64": ("aarch64", "trixie", "linux-image-arm64-16k", "-M virt -cpu neoverse-n1", "ttyAMA0"),
}
# The guest's time follows its instructions, so its timeouts hold on a busy machine.
QEMU = "-smp 1 -icount shift=0,sleep=off -m 3072 -nodefaults -display none -serial stdio -no-reboot -nic none"


def add_client(processor: str, root: Path) -> None:
    shutil.unpack_archive(package(f"*-cp{PYTHON.replace('.', '')}-*_{processor}.whl"), root / "wheel", "zip")
    shutil.copy(Path(__file__).with_name("guest_client.py"), root)
    (root / "fragments").mkdir()
    for place, fragment in enumerate(erasure.encode([random.Random(1).randbytes(4 * 10_001)], 4, 2)):
        (root / "fragments" / str(place)).write_bytes(fragment)


@pytest.mark.timeout(7200)
@pytest.mark.parametrize("guest", GUESTS)
def test_job_in_guest(guest: str, tmp_path: Path):
    processor, suite, name, machine, console = GUESTS[guest]
    unpacked, root = kernel(processor, suite, name), tmp_path / "root"
    root.mkdir()
    with tarfile.open(image := package(f"*-image-{PROCESSORS[processor].debian}.tar")) as archive:
        (layer,) = json.load(archive.extractfile("manifest.json"))[0]["Layers"]
    output("sh", "-c", 'tar -xOf "$0" "$1" | tar -xz', image, layer, cwd=root)
    add_modules(unpacked, root / "modules", "fuse", "erofs", "loop")
    shutil.copy(next(unpacked.glob("**/bin/busybox")), root / "usr/bin")
    add_client(processor, root)
    shutil.copy(races.__file__, root)
    shutil.copy(Path(__file__).with_name("guest_init"), root / "init")
    output("sh", "-c", "find . | cpio -o -H newc --quiet >../initramfs", cwd=root)
    boot = ["-kernel", unpacked / "vmlinuz", "-initrd", tmp_path / "initramfs"]
    boot += ["-append", f"console={console} quiet panic=-1"]
    with (log := KEPT / f"{processor}.console").open("w") as file:
        qemu = [f"qemu-system-{processor}", *machine.split(), *QEMU.split(), *boot]
        subprocess.run(qemu, stdin=subprocess.DEVNULL, stdout=file, check=True)
    assert "the job has ended with 0" in log.read_text(errors="replace"), f"read {log}"
