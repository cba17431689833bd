"""pyverbs for this Python, built once from Debian's source of the installed libibverbs.

Other tests need it absent, so it is not in the environment. As a program this prints the directory for PYTHONPATH.
"""

import fcntl
import platform
import shutil
import subprocess
import sys
import sysconfig
import tempfile
from contextlib import redirect_stdout
from pathlib import Path

from release import pyverbs
from release.inputs import BUILDER
from release.pinning import private_apt
from release.steps import WORK, Failed, kept, run
from release.toolchain import unpack


def obstacle() -> str:
    """Why it cannot be built here; empty if it can."""
    if platform.freedesktop_os_release()["ID"] != "debian":
        return "pyverbs: the tests fetch its source on Debian only"
    has_headers = subprocess.run(["pkg-config", "--exists", "libibverbs", "librdmacm"], check=False).returncode == 0
    if not (has_headers and shutil.which("cmake") and shutil.which("make")):
        return "pyverbs: what builds it is missing: install what ./check rdma installs, as root"
    return ""


def _build(place: Path) -> None:
    with tempfile.TemporaryDirectory() as temporary:
        work, suite = Path(temporary), platform.freedesktop_os_release()["VERSION_CODENAME"]
        apt = private_apt(BUILDER, suite, "deb-src", work / "apt")
        run(*apt, "source", "--download-only", "rdma-core", cwd=work)
        pyverbs.install(unpack(next(work.glob("*.orig.tar.*z")), work), place)


def site() -> Path:
    WORK.mkdir(parents=True, exist_ok=True)
    with open(WORK / "pyverbs.lock", "w") as lock, redirect_stdout(sys.stderr):
        fcntl.flock(lock, fcntl.LOCK_EX)  # two steps of a check need it
        name = f"pyverbs-{sysconfig.get_config_var('SOABI')}"
        return kept(name, [pyverbs.installed_release(), Path(pyverbs.__file__)], _build)


if __name__ == "__main__":
    try:
        sys.exit(obstacle() or print(site()))
    except Failed as error:
        sys.exit(str(error))
