"""The last release, built from the history of this checkout. It runs with the libraries of the present one."""

import runpy
import subprocess
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from harness.programs import ROOT

RELEASE, CLUSTER_VERSION, COMMIT = "0.10.0", 16, "63a7595dfc1a7815dc7f9ea14e27d7f2d08dc3df"


def install() -> str:
    """Returns the directory of its package, which is kept for the next run."""
    kept = ROOT / ".shoal/previous" / COMMIT
    if not kept.exists():
        kept.parent.mkdir(parents=True, exist_ok=True)
        with TemporaryDirectory(dir=kept.parent) as scratch:
            _build(Path(scratch))
            try:
                Path(scratch, "tree").rename(kept)
            except OSError:
                if not kept.exists():  # else another test has built it meanwhile
                    raise
    return str(kept / "src")


def _build(scratch: Path) -> None:
    archive = subprocess.run(["git", "archive", "--prefix=tree/", COMMIT], cwd=ROOT, capture_output=True)
    if archive.returncode:
        pytest.fail(f"release {RELEASE}: {archive.stderr.decode().strip()}: use a clone with the whole history")
    subprocess.run(["tar", "-x"], input=archive.stdout, cwd=scratch, check=True)
    for extension in runpy.run_path(str(scratch / "tree/transport/native/compile.py"))["EXTENSIONS"]:
        extension.compile()
