"""One epoch of a stand-in for training: `python3 train.py DATASET CHECKPOINT`.

It reads every sample in random order and saves a checkpoint, with the same file calls as a real job. Its "model" is a
checksum of the samples, so that a wrong or missing byte shows.
"""

import os
import random
import sys
import zlib
from pathlib import Path

dataset, checkpoint = Path(sys.argv[1]), Path(sys.argv[2])
epoch = int(checkpoint.read_text().split()[0]) + 1 if checkpoint.exists() else 1

samples = sorted(dataset.iterdir())
random.shuffle(samples)
checksum = sum(zlib.crc32(sample.read_bytes()) for sample in samples)

new = checkpoint.with_suffix(".new")
with new.open("w") as file:
    file.write(f"{epoch} {checksum:x}\n")
    file.flush()
    os.fsync(file.fileno())
new.replace(checkpoint)
print(f"epoch {epoch}: {len(samples)} samples, checksum {checksum:x}")
