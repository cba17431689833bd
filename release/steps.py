"""What all steps of a build use: its places, running a program, and keeping a result for the next build."""

import hashlib
import os
import runpy
import shlex
import shutil
import subprocess
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Final

ROOT: Final = Path(__file__).parents[1]
FILES: Final = ROOT / "release/files"
PINS: Final = ROOT / "release/pins"
WORK: Final = ROOT / ".shoal/release"
VERSION: Final[str] = runpy.run_path(str(ROOT / "src/shoalfs/version.py"))["__version__"]
JOBS: Final = len(os.sched_getaffinity(0))
SHOWN_S: Final = 30.0
_SHOWN_LINES: Final = 40


class Failed(Exception):
    """One line with what, where, and what to do next, after the output of the program that failed."""


def run(*command: str | Path, cwd: Path | None = None, env: Mapping[str, str] | None = None) -> str:
    """Run a program, and return its standard output. ``env`` is added to this process's. Raises Failed."""
    environment = {**os.environ, **(env or {})}
    done = subprocess.run(
        command, cwd=cwd, env=environment, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False
    )
    if done.returncode:
        output = "\n".join((done.stdout + done.stderr).splitlines()[-_SHOWN_LINES:])
        raise Failed(f"{output}\npackage: {shlex.join(map(str, command))[:300]}: failed: see above")
    return done.stdout


def sha256(path: Path) -> str:
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()


def emptied(directory: Path) -> Path:
    if directory.exists():
        shutil.rmtree(directory)
    directory.mkdir(parents=True)
    return directory


@contextmanager
def shown(name: str) -> Iterator[None]:
    """Print a line when the step begins, every SHOWN_S while it runs, and when it is done."""
    began, ended = time.monotonic(), threading.Event()

    def show(state: str) -> None:
        print(f"{name}: {state} {time.monotonic() - began:.0f} s\n", end="", flush=True)  # one write, among threads

    def keep_showing() -> None:
        while not ended.wait(SHOWN_S):
            show("running for")

    print(f"{name}: started\n", end="", flush=True)
    thread = threading.Thread(target=keep_showing)
    thread.start()
    try:
        yield
    finally:
        ended.set()
        thread.join()
    show("done in")


def kept(name: str, inputs: Iterable[object], make: Callable[[Path], object]) -> Path:
    """The directory that ``make`` has filled: now, or in an earlier build with the same inputs. A path among them
    stands for the file's contents, or for the inputs of another such directory."""
    parts = [sha256(_stamp(one) if one.is_dir() else one) if isinstance(one, Path) else repr(one) for one in inputs]
    key = hashlib.sha256(" ".join([str(WORK), *parts]).encode()).hexdigest()
    directory = WORK / name
    stamp = _stamp(directory)
    if not (directory.is_dir() and stamp.exists() and stamp.read_text() == key):
        stamp.unlink(missing_ok=True)
        with shown(name):
            make(emptied(directory))
        stamp.write_text(key)
    return directory


def _stamp(directory: Path) -> Path:
    return directory.with_name(f"{directory.name}.inputs")


def tar(directory: Path, target: Path, *names: str) -> Path:
    """An archive of these files, which belong to root in it. The suffix of ``target`` says how it is compressed."""
    options = ("--sort=name", "--owner=0", "--group=0", "--numeric-owner", "--hard-dereference", "--auto-compress")
    run("tar", "--create", *options, "--file", target, "--directory", directory, *names)
    return target
