"""The manual's ways to a virtual environment work where `python3` is too old."""

import re
import subprocess
import venv
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]


@pytest.mark.parametrize("page", ["README.md", "docs/guide/install.md"])
@pytest.mark.parametrize("installed", ["python3.14", "python3.15"])
def test_manual_makes_the_environment_with_the_new_python(tmp_path, page, installed):
    for name in ("python3", installed):
        (tmp_path / name).write_text(f'#!/bin/sh\necho {name} "$@"\n')
        (tmp_path / name).chmod(0o755)
    (line,) = re.findall(r"(?m)^.* -m venv .*", (ROOT / page).read_text())
    ran = subprocess.check_output(["/bin/sh", "-c", line], env={"PATH": str(tmp_path)}, text=True)
    assert ran == f"{installed} -m venv /opt/shoalfs\n"


@pytest.mark.release
def test_demo_adopts_an_environment_without_pip(tmp_path):
    venv.create(tmp_path / ".venv", symlinks=True)  # as `uv venv` leaves it
    (own := tmp_path / ".venv/own").touch()
    (tmp_path / ".python-version").symlink_to(ROOT / ".python-version")
    script = 'ROOT=$0; . "$1"; make_venv && "$VENV/bin/python" -m pip --version'
    shown = subprocess.check_output(["bash", "-c", script, tmp_path, ROOT / ".ci/install.sh"], text=True)
    assert f" from {tmp_path}/.venv/" in shown
    assert own.exists()
