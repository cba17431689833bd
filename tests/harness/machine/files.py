"""Files with known contents, for tests with several machines."""

import hashlib
import os
import random

from harness.machine.machines import Machine
from harness.workloads.workload import stored_bytes


class Files:
    """Written through one mount, and compared through others."""

    def __init__(self):
        self._chance = random.Random(20)
        self._digests = {}

    def write(self, machine: Machine) -> None:
        for size_bytes in (100, 300_000, 1_500_000):
            name, data = f"file-{len(self._digests)}", self._chance.randbytes(size_bytes)
            with open(machine.path(f"/mnt/shoal/{name}"), "wb") as file:
                file.write(data)
                file.flush()
                os.fsync(file.fileno())
            self._digests[name] = hashlib.sha256(data).digest()

    def verify(self, machine: Machine) -> None:
        paths = machine.path("/mnt/shoal").glob("file-*")
        assert {path.name: hashlib.sha256(stored_bytes(path)).digest() for path in paths} == self._digests
