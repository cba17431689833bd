"""Measures the tables of docs/reference/performance.md with `peers`, writes them there, and draws the plots again.

It needs root, MooseFS, perf and an idle machine. All recipes together take 80 minutes on two cores. Their results, with
every turn and the processor times, are kept in .shoal/figures.
"""

import argparse
import json
import subprocess
import sys

from bench.figures import tables

from harness.programs import ROOT

PAGE = ROOT / "docs/reference/performance.md"
RESULTS = ".shoal/figures"
RECIPES = {
    "node": "--only node --scale 0.5 --seconds 10",
    "profile": f"--only {','.join(tables.PROFILED)} --systems shoalfs --profile {RESULTS}",
    "servers": "--only links,slow,layouts --systems shoalfs,moosefs",
    "delay": "--only delay --systems shoalfs,moosefs",
    "scaling": "--only scaling --systems shoalfs,moosefs",
    "sharing": "--only shared --systems shoalfs,moosefs,shoalfs-3 --scale 0.5 --alone --once shoalfs-3",
    "conditions": "--only conditions --systems shoalfs,shoalfs-3 --servers 2 --scale 0.5 --seconds 2 --rounds 1",
    "leader": "--only leader --systems shoalfs,shoalfs-3 --servers 2 --scale 0.5 --once shoalfs-3",
}
DEFAULTS = "--seconds 3 --rounds 3"


def main() -> int:
    parser = argparse.ArgumentParser(
        "python -m bench figures",
        description=__doc__,
        epilog="\n".join([f"each is `peers {DEFAULTS}` with:", *(f"  {one}: {RECIPES[one]}" for one in RECIPES)]),
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("recipes", nargs="*", metavar="RECIPE", help="default: all")
    recipes = parser.parse_args().recipes or [*RECIPES]
    if unknown := set(recipes) - RECIPES.keys():
        parser.error(f"{min(unknown)}: no such recipe: choose from {', '.join(RECIPES)}")
    (ROOT / RESULTS).mkdir(parents=True, exist_ok=True)
    for recipe in recipes:
        path = ROOT / RESULTS / f"{recipe}.json"
        command = [sys.executable, "-m", "bench", "peers", *DEFAULTS.split(), *RECIPES[recipe].split(), "--json", path]
        if code := subprocess.run(command, cwd=ROOT).returncode:
            return code
        PAGE.write_text(tables.updated(PAGE.read_text(), json.loads(path.read_text())["results"]))
        if code := subprocess.run([sys.executable, ROOT / "docs/pictures.py"]).returncode:
            return code
    return 0


if __name__ == "__main__":
    sys.exit(main())
