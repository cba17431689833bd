"""Static checks of the C files: ``python -m tests.runner.c_checks format|lint [FOLDER...]``.

`format` compares them with .clang-format. `lint` runs clang-tidy, and looks for files that depend on each other in a
circle.
"""

import graphlib
import itertools
import re
import shlex
import subprocess
import sys
import sysconfig
from pathlib import Path

from shoalfs.transport.native.compile import LANGUAGE, Extension, for_this_machine

ROOT = Path(__file__).resolve().parents[2]
BIN = Path(sys.executable).parent
FOLDERS = ("bench", "chunkserver", "fs", "mds", "tests", "transport")
# The analyzer's default, 225,000 states of each function, takes minutes.
_ANALYZER = ("-Xclang", "-analyzer-config", "-Xclang", "max-nodes=5000")
_NOT_CODE = re.compile(r"""/\*.*?\*/|"(?:\\.|[^"\\])*"|'(?:\\.|[^'\\])'""", re.DOTALL)
# With clang-format's layout, only what has file scope begins in the first column.
_DEFINED = re.compile(
    r"^(?!static|extern|typedef)\w[\w *]*[ *](\w+)(?:\([^;{]*\)\n\{|(?:\[\w*\])*(?: =|;))", re.MULTILINE
)
_USED = re.compile(r"(?<![\w.>])(?<!struct )\w+")


def circle(sources: dict[str, str]) -> list[str]:
    """Files of which each uses a function or variable of the next, each with those names. Empty if there are none."""
    code = {file: _NOT_CODE.sub("", text) for file, text in sources.items()}
    defined = {file: set(_DEFINED.findall(text)) for file, text in code.items()}
    used = {file: set(_USED.findall(text)) - defined[file] for file, text in code.items()}
    users = {file: [user for user in code if used[user] & defined[file]] for file in code}
    try:
        graphlib.TopologicalSorter(users).prepare()
    except graphlib.CycleError as error:
        files = error.args[1]
        return [f"{a} ({', '.join(sorted(used[a] & defined[b]))})" for a, b in itertools.pairwise(files)]
    return []


def _is_tidy(extension: Extension, files: list[Path]) -> bool:
    flags = [*LANGUAGE, "-Wall", "-isystem", sysconfig.get_path("include"), f"-I{ROOT / extension.folder}", f"-I{ROOT}"]
    if extension.package:
        found = subprocess.check_output(["pkg-config", "--cflags", extension.package], text=True)
        flags += [re.sub("^-I", "-isystem", flag) for flag in shlex.split(found)]
    command = [BIN / "clang-tidy", "--quiet", "--experimental-custom-checks", *files, "--", *flags, *_ANALYZER]
    return subprocess.run(command, check=False).returncode == 0


def lint(files: set[Path]) -> bool:
    passed = True
    for extension in for_this_machine():
        sources = [path.resolve() for path in extension.sources]
        if not (unchecked := files.intersection(sources)):
            continue
        files = files - unchecked
        passed &= _is_tidy(extension, sorted(unchecked))
        if found := circle({str(path.relative_to(ROOT)): path.read_text() for path in sources}):
            print(f"{extension.folder}: each of these files uses the next, in a circle: {' -> '.join(found)}")
            passed = False
    return passed


def is_formatted(files: set[Path]) -> bool:
    return subprocess.run([BIN / "clang-format", "--dry-run", "--Werror", *sorted(files)], check=False).returncode == 0


if __name__ == "__main__":
    chosen = {path for folder in sys.argv[2:] or FOLDERS for path in (ROOT / folder).rglob("*.[ch]")}
    check = {"format": is_formatted, "lint": lint}.get("".join(sys.argv[1:2]))
    sys.exit(not check(chosen) if check and chosen else __doc__)
