"""Measures all that docs/reference/performance.md shows, and writes it there.

It needs root, MooseFS, Ceph, bindfs, git, rsync and an idle machine. Each part is a run of `peers`, whose results are
kept in .shoal/figures. A part can be run alone, by its name: the tables of the others keep their figures and captions.
The ceilings of scale.md and the table of the README follow from the page. A row that fails, hangs, or finds no time
left is shown as failed, and the exit status is then 1.

The parts of docs/reference/programs.md run outside programs, and only if they are named. They need --python.
"""

import argparse
import json
import os
import subprocess
import sys
import time

from bench.figures import ceilings, headlines, tables
from bench.peers.report import machine

from harness.programs import ROOT

PAGE = ROOT / "docs/reference/performance.md"
OUTSIDE_PAGE = ROOT / "docs/reference/programs.md"
SCALE = ROOT / "docs/reference/scale.md"
README = ROOT / "README.md"
RESULTS = ROOT / ".shoal/figures"
EVERYDAY = "shoalfs,moosefs,cephfs,holder,three,kubernetes,squash"
PARTS = {
    "programs": f"--only programs --systems {EVERYDAY},local",
    "calls": f"--only calls --seconds 0.75 --systems {EVERYDAY}",
    "jobs": "--only jobs --systems shoalfs,moosefs,cephfs,quota --rounds 1",
    "reads": "--only reads --systems shoalfs,moosefs --rounds 1",
    "latency": "--only latency --systems shoalfs,moosefs",
    "node": "--only node --systems shoalfs,clear,moosefs,cephfs,bindfs",
    "mounts": "--only mounts --systems shoalfs,moosefs",
    "cluster": "--only shared,links --systems shoalfs,moosefs",
    "ranks": "--only ranks --mounts 4 --systems shoalfs,moosefs,cephfs --timeout 600",
    "cache": "--only cache --systems shoalfs,moosefs,cephfs",
    "options": "--only options --systems shoalfs",
    "node_cache": "--only node_cache --systems shoalfs",
    "million": "--only million --systems shoalfs --timeout 1200",
}
OUTSIDE_PARTS = {
    "checkpoints": "--only checkpoints --systems shoalfs,moosefs --rounds 1",
    "formats": "--only formats --systems shoalfs,moosefs",
    "tiers": "--only tiers --systems shoalfs,moosefs",
    "models": "--only models,model_links --systems shoalfs,moosefs",
    "mlperf": "--only mlperf --systems shoalfs,moosefs",
}
ALL_PARTS = PARTS | OUTSIDE_PARTS
ROW_TIMEOUT_S = 180
ENDING_S = 20  # to remove the last cluster and to write the pages


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        "python -m bench figures",
        description=__doc__,
        epilog="\n".join(["each part is `peers` with:", *(f"  {part}: {ALL_PARTS[part]}" for part in ALL_PARTS)]),
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("parts", nargs="*", metavar="PART", help=f"default: {', '.join(PARTS)}")
    parser.add_argument("--python", type=os.path.abspath, metavar="PATH", help="as for `peers`")
    parser.add_argument("--minutes", type=float, default=240, help="for the whole run; default: 240")
    parser.add_argument("--rounds", type=int, default=3, help="turns of each system; default: 3")
    parser.add_argument("--write-only", action="store_true", help="measure nothing; write the results that are kept")
    arguments = parser.parse_args()
    if unknown := set(arguments.parts) - ALL_PARTS.keys():
        parser.error(f"{min(unknown)}: no such part: choose from {', '.join(ALL_PARTS)}")
    if OUTSIDE_PARTS.keys() & arguments.parts and not os.path.isfile(arguments.python or ""):
        parser.error("these parts run outside programs: install bench/peers/outside.txt, and use --python")
    if not (1 <= arguments.minutes < 1e6 and 1 <= arguments.rounds < 1e6):
        parser.error("--minutes and --rounds must be from 1 to a million")
    if missing := tables.missing_from(PAGE.read_text() + OUTSIDE_PAGE.read_text()):
        sys.exit(f"{PAGE}: no place for the figures `{missing[0]}`: add {tables.marked(missing[0], '')!r}")
    return arguments


def measure(part: str, rounds: int, left_s: float, python: str | None) -> bool:
    """Returns whether all its rows have a result."""
    began_s, path = time.monotonic(), RESULTS / f"{part}.json"
    more = f"--rounds {rounds} --timeout {ROW_TIMEOUT_S} --stop-after {left_s:.0f}"
    command = [sys.executable, "-m", "bench", "peers", *more.split(), *ALL_PARTS[part].split(), "--json", path]
    command += ["--python", python] if python else []
    path.unlink(missing_ok=True)
    code = subprocess.run(command, cwd=ROOT).returncode
    print(f"{part}: {time.monotonic() - began_s:.0f} s{', with failures' * bool(code)}", flush=True)
    return not code


def kept_runs(parts: dict[str, str]) -> list[dict]:
    """Those of this release on this machine."""
    runs = [json.loads(path.read_text()) for part in parts if (path := RESULTS / f"{part}.json").exists()]
    return [run for run in runs if run["machine"] == machine()]


def main() -> int:
    arguments = parse()
    end_s = time.monotonic() + 60 * arguments.minutes - ENDING_S
    RESULTS.mkdir(parents=True, exist_ok=True)
    parts = [] if arguments.write_only else arguments.parts or PARTS
    failed = [part for part in parts if not measure(part, arguments.rounds, end_s - time.monotonic(), arguments.python)]
    if outside_runs := kept_runs(OUTSIDE_PARTS):
        OUTSIDE_PAGE.write_text(tables.updated(OUTSIDE_PAGE.read_text(), outside_runs))
    if runs := kept_runs(PARTS):
        PAGE.write_text(tables.updated(PAGE.read_text(), runs))
        subprocess.run([sys.executable, ROOT / "docs/pictures.py"], check=True)
        for cause, slower in tables.slowdowns(tables.lines_of(runs)).items():
            print(
                f"with {cause}:", "; ".join(f"{title}: {times:.1f} times" for times, title in slower) or "no slowdown"
            )
    SCALE.write_text(ceilings.updated(SCALE.read_text(), PAGE.read_text()))
    README.write_text(headlines.updated(README.read_text(), PAGE.read_text() + OUTSIDE_PAGE.read_text()))
    if is_incomplete := bool(failed or not runs + outside_runs):
        print(f"incomplete: repeat with `python -m bench figures {' '.join(failed)}`", file=sys.stderr)
    return int(is_incomplete)


if __name__ == "__main__":
    sys.exit(main())
