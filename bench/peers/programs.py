"""Real programs and their inputs, and further workloads of the form that those of `shoal bench` have."""

import compileall
import os
import shutil
import subprocess
import sys
import sysconfig
from pathlib import Path
from typing import NamedTuple

from shoalfs.cli.bench import workloads as w

TREE_FILES = 200
GIT = "git -c user.name=bench -c user.email=bench@example.org"


class Script(NamedTuple):
    """A real program's workload, as a script for sh.

    $INPUTS is a local directory, and $OTHER the working directory on another mount.
    """

    title: str
    text: str
    needs: tuple[str, ...] = ()


_TRANSACTIONS = """
import sqlite3
database = sqlite3.connect("runs.db", isolation_level=None)
database.execute("create table loss (step, value)")
for step in range(30):
    database.execute("insert into loss values (?, ?)", (step, 1 / (1 + step)))
"""
SCRIPTS = {
    "untar": Script("`tar -x`", 'tar -xf "$INPUTS/tree.tar"'),
    "copy": Script("`cp -a` within the mount", "cp -a tree copy", ("untar",)),
    "rsync": Script("`rsync -a` into the mount", 'rsync -a "$INPUTS/tree/" synced'),
    "git": Script(
        "`git clone`, edit, `git commit`",
        f"""git clone -q --no-hardlinks "$INPUTS/repository" clone; cd clone
        git ls-files | head -n 50 | xargs sed -i '1i # edited'; {GIT} commit -qam edit""",
    ),
    "pip": Script(
        "`venv` and `pip install`",
        """"$PYTHON" -m venv --without-pip venv
        venv/bin/python "$INPUTS/installer/pip" install -qI --no-index --no-cache-dir --no-compile "$INPUTS"/*.whl
        test -x venv/bin/pip""",
    ),
    "compileall": Script(
        "`compileall` of the small modules",
        """find tree -name '*.py' -size -16k | "$PYTHON" -m compileall -qi -""",
        ("untar",),
    ),
    "sqlite": Script("SQLite, 30 transactions", f""""$PYTHON" -c '{_TRANSACTIONS}'"""),
    "flock": Script(
        "`flock` around 50 appends", 'for n in $(seq 50); do (flock 9; echo "$n" >>log; rm lock) 9>lock; done'
    ),
    "find": Script("`find` and `cat` on another mount", 'find "$OTHER/copy" -type f -exec cat {} +', ("copy",)),
    "rm": Script("`rm -r` of two trees", "rm -r tree copy", ("untar", "copy")),
}


def make_inputs(inputs: Path, scale: float, user: int) -> None:
    """A sample of Python's standard library as a tree, an archive and a repository, and pip with its wheel."""
    library = Path(sysconfig.get_path("stdlib"))
    modules = sorted(path.relative_to(library) for path in library.rglob("*.py"))
    modules = [path for path in modules if not {"site-packages", "test", "tests"}.intersection(path.parts)]
    for path in w.shuffled(modules, 1)[: max(10, round(TREE_FILES * scale))]:
        (inputs / "tree" / path).parent.mkdir(parents=True, exist_ok=True)
        shutil.copyfile(library / path, inputs / "tree" / path)
    for wheel in Path(sysconfig.get_config_var("WHEEL_PKG_DIR") or library / "ensurepip/_bundled").glob("pip-*.whl"):
        shutil.unpack_archive(shutil.copy(wheel, inputs), inputs / "installer", "zip")
        compileall.compile_dir(inputs / "installer", quiet=2)  # else compiling pip would be most of its row
    text = f"""tar -cf tree.tar tree; cp -r tree repository; cd repository
    git init -q; git add .; {GIT} commit -qm tree; git gc -q; chown -R {user} .."""
    subprocess.run(["sh", "-ec", text], cwd=inputs, env={"PATH": os.environ["PATH"]}, check=True)


def script(me, name, inputs):
    """Run one of SCRIPTS. It ends with a sync of its directory, so that what a mount has put off counts, too."""
    environment = {"PATH": os.defpath, "HOME": inputs, "INPUTS": inputs, "OTHER": os.environ["OTHER"]}
    environment["PYTHON"] = os.path.realpath(sys.executable)
    command = ["sh", "-ec", SCRIPTS[name].text]
    yield
    subprocess.run(command, env=environment, check=True, stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL)
    w.sync_directory(".")
    yield 1


def create_names(me, count):
    os.mkdir("names")
    yield
    for number in range(count):
        os.close(os.open(f"names/{number:08}.jpg", os.O_CREAT | os.O_WRONLY))
    yield count


def two_epochs(me, kib, written):
    first = w.share_of_epoch(me, kib, written)
    second = w.shuffled(w.share_of_epoch(me._replace(number=me.shifted(1)), kib, written), me.total)
    yield
    for file in first + second:
        file.verify()
    yield len(first + second)


def list_names(me, count):
    yield
    assert sum(1 for _ in os.scandir("names")) == count
    yield count
