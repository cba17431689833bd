"""Epochs through PyTorch's loader, whose batches end on a device. Workloads as in programs.py.

The workers compare each sample, and pass on only its beginning: decoding is not what is measured.
"""

import mmap
import random

from bench.peers.devices import open_device

from shoalfs.cli.bench import workloads as w
from shoalfs.cli.bench.workloads import KIB, MIB

BATCH_SAMPLES = 128
PASSED_BYTES = 64
SEQUENCE_BYTES = 16 * KIB  # 4,096 tokens
SAMPLED_SHARE = 4  # an epoch takes so small a part of the tokens that most of its reads are cold
TOKENS = "tokens"


def _epochs(samples, read, workers, device, earlier):
    """Times the epoch that follows ``earlier`` ones, with the start of its workers."""
    import torch

    def collate(batch):  # it runs in a worker
        return torch.frombuffer(bytearray().join(read(one)[:PASSED_BYTES] for one in batch), dtype=torch.uint8)

    def epoch():
        return sum(len(batch.to(device)) for batch in loader) // PASSED_BYTES

    wait, order = open_device(device), torch.Generator().manual_seed(7)
    loader = torch.utils.data.DataLoader(
        samples,
        BATCH_SAMPLES,
        shuffle=True,
        generator=order,
        num_workers=workers,
        collate_fn=collate,
        multiprocessing_context="fork",
    )
    for _ in range(earlier):
        epoch()
    yield
    done = epoch()
    wait()
    yield done
    assert done == len(samples), f"the loader has delivered {done} of {len(samples)} samples"


def epoch_of_files(me, kib, count, workers, device, earlier):
    """The data set is one of :func:`w.write_files`."""

    def read(sample):
        with open(sample.path, "rb") as file:
            w.check(data := file.read(), *sample)
        return data

    return _epochs([w.sample(kib, number) for number in range(count)], read, workers, device, earlier)


def epoch_of_tokens(me, mib, workers, device):
    """Sequences at random places of one mapped file, as language models are fed. It is one of :func:`w.write_large`."""

    def read(offset):
        w.check(data := tokens[offset : offset + SEQUENCE_BYTES], file.name, w.place_of(offset), SEQUENCE_BYTES)
        return data

    chance, count = random.Random(8), mib * MIB // SEQUENCE_BYTES // SAMPLED_SHARE
    offsets = [chance.randrange(mib) * MIB + chance.randrange(0, MIB - SEQUENCE_BYTES, 4) for _ in range(count)]
    with open(f"{TOKENS}-0", "rb") as file, mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ) as tokens:
        yield from _epochs(offsets, read, workers, device, 0)
