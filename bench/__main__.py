"""`python -m bench NAME` runs a benchmark; without a name it lists them."""

import sys
from pathlib import Path

from tests.harness.programs import programs_in, run

programs = programs_in(Path(__file__).resolve().parent)
del programs["job"]  # the work of ./demo
sys.exit(run("python -m bench", programs))
