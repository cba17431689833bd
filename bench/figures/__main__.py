"""Measures tables of docs/reference/performance.md with `peers`, writes them there, and draws the plots again.

Each recipe takes five to ten minutes on two cores, and needs root and an idle machine.

Where links are the limit, MooseFS is slow and its speed changes little, so `servers` and `scaling` keep its figures
unless --systems names it. All results, with processor times, are kept in .shoal/figures-RECIPE.json.
"""

import argparse
import json
import subprocess
import sys

from bench.figures import tables

from harness.programs import ROOT

PAGE = ROOT / "docs/reference/performance.md"
RECIPES = {
    "sharing": "--only shared --systems shoalfs,moosefs,shoalfs-3 --seconds 3 --scale 0.5 --rounds 3 --once shoalfs-3",
    "leader": "--only conditions,leader --systems shoalfs,shoalfs-3 --seconds 2 --servers 2 --scale 0.5",
    "servers": "--only links,slow,layouts --systems shoalfs --seconds 3 --rounds 3",
    "scaling": "--only scaling --systems shoalfs --seconds 3 --rounds 3",
}


def main() -> int:
    parser = argparse.ArgumentParser(
        "python -m bench figures",
        description=__doc__,
        epilog="\n".join(f"{name}: peers {words}" for name, words in RECIPES.items()),
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("recipe", choices=RECIPES)
    parser.add_argument("changes", nargs=argparse.REMAINDER, help="options of `peers`, such as --only TABLE")
    arguments = parser.parse_args()
    path = ROOT / f".shoal/figures-{arguments.recipe}.json"
    path.parent.mkdir(exist_ok=True)
    words = [*RECIPES[arguments.recipe].split(), *arguments.changes, "--json", path]
    if code := subprocess.run([sys.executable, "-m", "bench", "peers", *words], cwd=ROOT).returncode:
        return code
    PAGE.write_text(tables.updated(PAGE.read_text(), json.loads(path.read_text())["results"]))
    return subprocess.run([sys.executable, ROOT / "docs/pictures.py"]).returncode


if __name__ == "__main__":
    sys.exit(main())
