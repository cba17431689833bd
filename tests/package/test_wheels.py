"""An ordinary user installs the client without a compiler, and reaches a cluster over TLS."""

import os
import shutil
import subprocess
import sys
import tempfile
from itertools import product
from pathlib import Path

import pytest
from release.inputs import CLIENT_PYTHONS

from harness.machine.clean_trees import CHECKOUT, package
from shoalfs.version import __version__

pytestmark = pytest.mark.timeout(1800)
USER = 65534
CONDA = (shutil.which("micromamba"), "create", "--yes", "--quiet", "--override-channels", "--channel=conda-forge")
OWN = "{}.{}".format(*sys.version_info)
CLIENT = """
import random, shoalfs, shoalfs.fs.engine._read_engine, fsspec
from shoalfs.base import erasure
data = random.Random(1).randbytes(5_000_000)
with shoalfs.connect("shoal") as client:
    client.write("/file", data)
with shoalfs.connect("shoal") as client:
    assert client.read("/file") == data
assert erasure.is_there()
mapped = open("/proc/self/maps").read()
assert all(f"/shoalfs/libraries/{name}" in mapped for name in ("libssl", "libisal", "libxxhash"))
"""
JOB = """
as_user() { setpriv --reuid 65534 --regid 65534 --clear-groups "$@"; }
ip link set lo up
as_user mkdir disk
as_user env/bin/shoal cluster init --address 127.0.0.1 --disk "$PWD/disk" --replicas 1
env/bin/python -B -c 'import shoalfs; shoalfs.connect("shoal").chmod("/", 0o777)'
as_user env/bin/python -c "$0"
as_user env/bin/shoal doctor --all | grep "ready-made package"
as_user env/bin/shoal cluster stop
"""


@pytest.fixture
def home():
    with tempfile.TemporaryDirectory() as place:
        os.chown(place, USER, USER)
        yield Path(place)


@pytest.mark.parametrize(("python", "installer"), [(OWN, "venv"), *product(CLIENT_PYTHONS, ("conda", "uv"))])
def test_client_needs_no_compiler(python: str, installer: str, home: Path):
    built = package(f"*-cp{python.replace('.', '')}-*_x86_64.whl")
    wheel = f"{shutil.copy(built, home)}[fsspec]"
    kept = {key: value for key, value in os.environ.items() if not key.startswith(("SHOAL_", "XDG_", "MAMBA_"))}
    env = kept | {"HOME": str(home), "CC": "false", "PATH": "/usr/local/bin:/usr/bin:/usr/sbin", "UV_SYSTEM_CERTS": "1"}

    def run(*command):
        subprocess.run(command, cwd=home, env=env, user=USER, group=USER, extra_groups=[], check=True)

    if installer == "venv":
        run(os.path.realpath(sys.executable), "-m", "venv", "env")
        run("env/bin/pip", "install", wheel)
    elif installer == "conda":
        run(*CONDA, "--prefix", home / "env", f"python={python}", "pip")
        run("env/bin/pip", "install", wheel)
    else:
        run(*CONDA, "--prefix", home / "conda", f"python={python}", "uv")
        run("conda/bin/uv", "venv", "--python", "conda/bin/python", "env")
        run("conda/bin/uv", "pip", "install", "--python", "env/bin/python", wheel)
    namespaces = ("unshare", "--net", "--pid", "--fork", "--mount-proc", "--kill-child")
    subprocess.run([*namespaces, "sh", "-ec", JOB, CLIENT], cwd=home, env=env, check=True)


@pytest.mark.parametrize("python", ["3.10", "3.13"])
def test_older_python_is_refused_as_the_manual_says(python: str, tmp_path: Path):
    subprocess.run([*CONDA, "--prefix", tmp_path / "env", f"python={python}", "pip"], check=True)
    manual = (CHECKOUT / "docs/guide/install.md").read_text()
    for pattern, refusal in {
        "*-cp314-*_x86_64.whl": "is not a supported wheel on this platform",
        f"shoalfs-{__version__}.tar.gz": "needs Python 3.14 or newer",
    }.items():
        command = [tmp_path / "env/bin/pip", "install", package(pattern)]
        done = subprocess.run(command, capture_output=True, text=True, check=False)
        assert done.returncode == 1
        assert refusal in done.stderr
        assert refusal in manual
        assert "Traceback" not in done.stderr
