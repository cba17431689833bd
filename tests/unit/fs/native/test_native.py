"""The native extension, alone: driven through a socket, plainly and under sanitizers."""

import fcntl
import json
import os
import subprocess
import sys
from pathlib import Path
from types import ModuleType

import pytest

from harness.native import (
    shim_driver,
    shim_driver_misses,
    shim_driver_reads,
    shim_driver_records,
    shim_driver_writes,
    shim_fuzz,
)
from harness.native import shim_driver_creates as kernel
from harness.native.sanitizers import MEMORY, THREADS, environment_of, flags_of
from shoalfs.fs.native import loader
from shoalfs.transport.native.compile import EXTENSIONS, MOUNT, READ_ENGINE

FILE_LINES_MAX = 400
SOURCES = sorted({source for extension in EXTENSIONS for source in extension.sources})


def build(directory: Path, *extra: str) -> Path:
    READ_ENGINE.compile(directory, ("-Werror", *extra))
    return MOUNT.compile(directory, ("-Werror", *extra))


def drive(driver: ModuleType, *arguments: object, **environment: str) -> str:
    # The ThreadSanitizer of gcc 12 needs addresses that newer kernels choose only without randomisation.
    prefix = ["setarch", "-R", "env", *map("=".join, environment.items())] if environment else []
    done = subprocess.run(
        [*prefix, sys.executable, "-m", driver.__name__, *map(str, arguments)],
        # Python's own allocator asks for huge pages from 3.15 on, and a driver looks for those of the extension.
        env=os.environ | {"PYTHONPATH": str(Path(shim_driver.__file__).parents[2]), "PYTHONMALLOC": "malloc"},
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def test_requests_and_replies():
    """As it is installed. The tier `package` compiles it in that way with -Werror."""
    assert drive(shim_driver, loader.shim.__file__) == "passed\n"


@pytest.fixture(scope="module")
def sanitized(tmp_path_factory: pytest.TempPathFactory) -> tuple[Path, dict[str, str]]:
    """The extension with AddressSanitizer and UndefinedBehaviorSanitizer, and the environment that it needs."""
    own = tmp_path_factory.getbasetemp()
    place = (own.parent if "PYTEST_XDIST_WORKER" in os.environ else own) / "sanitized"
    place.mkdir(exist_ok=True)
    with open(place / "lock", "w") as lock:  # the workers of a run share one build
        fcntl.flock(lock, fcntl.LOCK_EX)
        built = next(place.glob(f"{MOUNT.module}.*.so"), None)
        library = built or build(place, *flags_of(MEMORY))
    return library, environment_of(MEMORY)


@pytest.mark.long
@pytest.mark.timeout(1800)  # with the build, over a minute of a slow processor
def test_requests_and_replies_under_sanitizers(sanitized: tuple[Path, dict[str, str]]):
    library, environment = sanitized
    assert drive(shim_driver, library, **environment) == "passed\n"
    assert drive(shim_driver_records, library, 60, **environment) == "passed\n"
    assert drive(shim_driver_misses, library, 800, **environment) == "passed\n"
    assert drive(shim_driver_writes, library, 20, **environment) == "passed\n"


@pytest.mark.long
def test_invalidation_while_receivers_are_preempted(tmp_path: Path):
    source, library = Path(shim_driver.__file__).with_name("preempted.c"), tmp_path / "preempted.so"
    subprocess.run(["gcc", "-D_GNU_SOURCE", "-shared", "-fPIC", source, "-o", library], check=True)
    assert drive(shim_driver_records, loader.shim.__file__, 40, LD_PRELOAD=str(library)) == "passed\n"
    assert drive(shim_driver_writes, loader.shim.__file__, 10, LD_PRELOAD=str(library)) == "passed\n"


@pytest.mark.long
def test_misses():
    assert drive(shim_driver_misses, loader.shim.__file__, 400) == "passed\n"


@pytest.mark.long
def test_reads(tmp_path: Path):
    assert drive(shim_driver_reads, loader.shim.__file__, tmp_path, 100) == "passed\n"


@pytest.mark.release
def test_reads_and_spoiled_replies_under_sanitizers(sanitized: tuple[Path, dict[str, str]], tmp_path: Path):
    library, environment = sanitized
    assert drive(shim_driver_reads, library, tmp_path, 1_000, **environment) == "passed\n"


@pytest.mark.release
def test_reads_under_the_thread_sanitizer(tmp_path: Path):
    library, environment = build(tmp_path, *flags_of(THREADS)), environment_of(THREADS)
    assert drive(shim_driver_reads, library, tmp_path, 100, **environment) == "passed\n"
    assert drive(shim_driver_records, library, 60, **environment) == "passed\n"
    assert drive(shim_driver_writes, library, 20, **environment) == "passed\n"


@pytest.mark.long
def test_spoiled_requests_under_sanitizers(sanitized: tuple[Path, dict[str, str]]):
    library, environment = sanitized
    answered = json.loads(drive(shim_fuzz, library, 1, 45_000, **environment))
    names = "LOOKUP GETATTR SETATTR OPEN READ WRITE FLUSH RELEASE GETXATTR LISTXATTR CREATE"
    seldom = [name for name in names.split() if answered.get(str(getattr(kernel, name)), 0) < 20]
    assert not seldom, "the fuzzer does not reach what answers these"


@pytest.mark.parametrize("source", SOURCES, ids=lambda source: source.name)
def test_a_file_is_one_idea(source: Path):
    assert source.read_text().count("\n") <= FILE_LINES_MAX


@pytest.mark.long
@pytest.mark.parametrize(
    ("module", "why"),
    [
        ("None", "shoalfs.fs.native._fuse_shim: not built for this Python"),  # as with the client's wheel
        ("types.SimpleNamespace(__file__='/lib/old.so')", "/lib/old.so: built for another version of shoalfs"),
    ],
)
def test_mount_without_the_extension_is_refused_in_one_line(tmp_path: Path, module: str, why: str):
    text = (
        f"import sys, types; sys.modules['shoalfs.fs.native._fuse_shim'] = {module};"
        "import shoalfs.client.shared; from shoalfs.__main__ import main; sys.exit(main())"
    )
    done = subprocess.run(
        [sys.executable, "-c", text, "mount", f"unix:{tmp_path}/sock", str(tmp_path)],
        capture_output=True,
        text=True,
        timeout=100,
        check=False,
    )
    assert done.returncode == 2
    (line,) = done.stderr.splitlines()
    assert line.startswith(f"shoal: native extension: {why}: ")
    assert "install shoalfs again" in line


@pytest.mark.long
def test_a_pyfuse3_that_cannot_be_loaded_is_one_line(tmp_path: Path):
    """As after an upgrade of the distribution, which has brought another libfuse."""
    (tmp_path / "pyfuse3.py").write_text("raise ImportError('libfuse3.so.3: cannot open shared object file')")
    (tmp_path / "mnt").mkdir()
    done = subprocess.run(
        [sys.executable, "-m", "shoalfs", "mount", f"unix:{tmp_path}/sock", str(tmp_path / "mnt")],
        env=os.environ | {"PYTHONPATH": str(tmp_path)},
        capture_output=True,
        text=True,
        timeout=100,
        check=False,
    )
    assert done.returncode == 2
    (line,) = done.stderr.splitlines()
    assert line.startswith("shoal: pyfuse3: cannot be loaded: libfuse3.so.3: cannot open shared object file: ")
    assert "install shoalfs again" in line
