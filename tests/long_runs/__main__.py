"""`python -m tests.long_runs NAME` runs tests with new seeds for minutes or hours; without a name it lists them."""

import sys
from pathlib import Path

from tests.harness.programs import programs_in, run

sys.exit(run("python -m tests.long_runs", programs_in(Path(__file__).resolve().parent)))
