"""A shuffled epoch of PyTorch, with files fetched ahead in its order and without.

Training and decoding are sleeps, as if an accelerator and further processors did them. With the shorter of the usual
times of training the workers just keep up, so the time that they spend on files is lost even if these are warm.

An epoch is timed from its first batch on, because starting workers takes the same time for an epoch of any length.
"""

import time
from functools import partial
from pathlib import Path
from typing import Final

from bench.open import files
from bench.open.cluster import Cluster
from bench.open.results import Results
from bench.peers.hosts import drop_kernel_caches
from torch.utils.data import DataLoader, Dataset

from shoalfs.torch import EpochLoader, FileDataset, MountedDataset

BATCH: Final = 64
SIZE_KIB: Final = 100


class Opened(Dataset):
    def __init__(self, directory: Path, names: list[str]) -> None:
        self.paths = [directory / name for name in names]

    def __len__(self) -> int:
        return len(self.paths)

    def __getitem__(self, index: int) -> bytes:
        return self.paths[index].read_bytes()


def decode(load_s: float, items: list[bytes]) -> int:
    time.sleep(load_s)
    return sum(map(len, items))


def train(loader: DataLoader, compute_s: float) -> float:
    times, size_bytes = [], 0
    for batch_bytes in loader:
        times.append(time.monotonic())
        size_bytes += batch_bytes
        time.sleep(compute_s)
    assert size_bytes == len(loader.dataset) * SIZE_KIB << 10
    return times[-1] + compute_s - times[0]


def measure(cluster: Cluster, count: int, compute_s: float, load_s: float, results: Results) -> None:
    names = files.names(SIZE_KIB, count)
    local, mounted = Opened(cluster.local, names), Opened(cluster.point, names)
    direct = FileDataset(names, state=str(cluster.state))
    for workers, by in ((1, "1 worker"), (4, "4 workers")):
        for path in local.paths:
            path.read_bytes()
        for where, kind, dataset in (
            ("ext4, warm", DataLoader, local),  # no warm epoch is faster
            ("ext4, cold", DataLoader, local),
            ("mount, cold, DataLoader", DataLoader, mounted),
            ("mount, cold, EpochLoader", EpochLoader, MountedDataset(mounted, mounted.paths)),
            ("mount, warm", DataLoader, mounted),
            ("client, cold, DataLoader", DataLoader, direct),
            ("client, cold, EpochLoader", EpochLoader, direct),
        ):
            if where.startswith("mount, cold"):
                cluster.remount()
            if "cold" in where:
                drop_kernel_caches()
            load = partial(decode, load_s * workers)
            loader = kind(dataset, BATCH, shuffle=True, num_workers=workers, persistent_workers=False, collate_fn=load)
            results.add(f"epoch, {compute_s * 1000:g} ms a batch, {by}", where, "s", train(loader, compute_s))
