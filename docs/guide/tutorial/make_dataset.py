"""Writes a small dataset for the tutorial: `python3 make_dataset.py DIRECTORY`."""

import random
import sys
from pathlib import Path

directory = Path(sys.argv[1])
directory.mkdir()
for number in range(200):
    (directory / f"{number:03}.bin").write_bytes(random.Random(number).randbytes(50_000))  # noqa: S311 - sample data
print(f"wrote 200 samples to {directory}")
