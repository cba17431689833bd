"""The .deb, the .rpm and the archive for x86-64, where there is neither a compiler nor Python."""

import os
import subprocess
from pathlib import Path

import pytest
from release import inputs

from harness.machine.clean_trees import CHECKOUT, debian, package, run_in
from shoalfs.host.kernel_limits import NO_HOLDER, limits_of

pytestmark = pytest.mark.timeout(3600)
DEBIAN_11, DEBIAN_13 = "bullseye", "trixie"
IMPORT_ALL = """
import os, pkgutil, shoalfs, shoalfs.fs.fuse.binding
assert os.confstr("CS_GNU_LIBC_VERSION") == "glibc 2.28"
for module in pkgutil.walk_packages(shoalfs.__path__, "shoalfs.", onerror=__import__):
    if not any(word in module.name for word in ("torch", "tensorflow", "transformers", "fsspec", "adapters")):
        __import__(module.name)
"""
# The tests' own packages come after those of the bundle.
PYTEST = f"""
import sys
sys.path.append({str(Path(pytest.__file__).parents[1])!r})
import pytest
assert pytest.main() == 0
"""
PYTEST_WITH_VERBS = f"""{PYTEST}
import os
mapped = [line.split()[-1] for line in open("/proc/self/maps")]
for name in ("libibverbs", "librxe", "pyverbs", "_verbs_channel"):
    inside = {{path.startswith(os.path.dirname(sys.executable)) for path in mapped if name in path}}
    assert inside == {{True}}, f"{{name}} is not that of the bundle"
"""


def test_checksums_cover_all_files():
    sums = package("SHA256SUMS")
    subprocess.run(["sha256sum", "--check", "--strict", sums], cwd=sums.parent, check=True)
    assert sorted([sums.name, *sums.read_text().split()[1::2]]) == sorted(os.listdir(sums.parent))


@pytest.mark.parametrize("suite", [DEBIAN_11, DEBIAN_13])
def test_deb_from_installation_to_removal(suite: str, tmp_path: Path):
    holder = "" if NO_HOLDER in limits_of(os.uname().release) else "holder"
    run_in(debian(suite), tmp_path, f"HOLDER={holder}", "bash", "-c", "/tests/installed deb; exit")


def test_rpm_is_installed_and_removed(tmp_path: Path):
    """By this machine's rpm, whose database has none of the dependencies."""
    rpm = "rpm --root $PWD --dbpath /var/lib/rpm --nodeps"
    install = f"{rpm} --install {package('*.x86_64.rpm')}"
    before = f"{install}; {rpm} --erase shoalfs; test ! -e usr/lib/shoalfs; {install}"
    run_in(debian(DEBIAN_13), tmp_path, "bash", "-c", "/tests/installed rpm; exit", before=before)


def test_archive_runs_anywhere_for_any_user(tmp_path: Path):
    run_in(debian(DEBIAN_11), tmp_path, "bash", "-c", "/tests/installed archive; exit")


@pytest.fixture(scope="module")
def unpacked():
    """In the checkout, which the guest can see."""
    place = CHECKOUT / ".shoal/release/tests/unpacked"
    place.mkdir(parents=True, exist_ok=True)
    subprocess.run(["tar", "-xf", package("*-linux-x86_64.tar.gz"), "--strip-components=1"], cwd=place, check=True)
    yield place
    subprocess.run(["rm", "-r", place], check=True)


def test_all_modules_load_with_the_oldest_glibc(unpacked: Path):
    compiler = inputs.compiler(inputs.BUILDER)
    glibc = compiler / "x86_64-conda-linux-gnu/sysroot/lib64"
    loader = [glibc / "ld-linux-x86-64.so.2", "--inhibit-cache", "--library-path", f"{glibc}:{compiler}/lib"]
    subprocess.run([*loader, unpacked / "python", "-c", IMPORT_ALL], check=True)


def bundled_pytest(unpacked: Path, *tests: str) -> list[str | Path]:
    return [unpacked / "python", "-c", PYTEST, "-q", "-p", "no:cacheprovider", *tests]


def test_bundled_python_reads_from_the_page_cache(unpacked: Path):
    subprocess.run(bundled_pytest(unpacked, "tests/conformance/chunkserver/test_disk.py"), cwd=CHECKOUT, check=True)


def test_bundled_verbs_carry_traffic(unpacked: Path):
    """Reads by the native threads, and a cluster whose bytes the device counts."""
    command = bundled_pytest(unpacked, "tests/rdma/test_mount.py", "tests/rdma/test_native_reads.py")
    # This compiles the tests for that Python, which would take the guest minutes.
    subprocess.run([*command, "--collect-only"], cwd=CHECKOUT, check=True)
    command[2] = PYTEST_WITH_VERBS
    subprocess.run([CHECKOUT / "tests/rdma/run", "--steady", "--", *command], check=True)  # other checks run beside it


def test_bundled_python_has_the_names_that_are_used(unpacked: Path):
    (code,) = unpacked.glob("lib/*/site-packages/shoalfs")
    subprocess.run([unpacked / "python", Path(__file__).with_name("missing_names.py"), code], check=True)
