"""Four ranks on two mounts that save checkpoints for ever, and a reader on a third: ``DIR DIR DIR SCRATCH``.

Each line of the standard input is a command, and gets a line in answer. All processes are forked from this one, because
importing PyTorch takes seconds.
"""

import multiprocessing
import os
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp

import shoalfs
from shoalfs.torch_checkpoint import PublishingWriter

RANKS = 4
FORK = multiprocessing.get_context("fork")


def state_of(step, ranks):
    return {f"{rank}.{part}": torch.full((20_000,), step * 10 + rank) for rank in ranks for part in range(2)}


def step_of(path):
    return int(Path(path).name) if path else 0


def train(rank, directory, meeting, saved):
    dist.init_process_group("gloo", init_method=f"file://{meeting}", rank=rank, world_size=RANKS)
    first = step_of(shoalfs.latest_checkpoint(directory)) + 1
    for step in range(first, first + 10_000):
        writer = PublishingWriter(f"{directory}/{step}", keep=2, thread_count=2)
        if step % 2:
            dcp.save(state_of(step, [rank]), storage_writer=writer)
        else:
            dcp.async_save(state_of(step, [rank]), storage_writer=writer).result(60)
        if not rank:
            saved.value = step


def load(path):
    state = state_of(0, range(RANKS))
    dcp.load(state, checkpoint_id=path, no_dist=True)
    assert all(torch.equal(state[key], tensor) for key, tensor in state_of(step_of(path), range(RANKS)).items())


def read(directory, loaded):
    """Ends at the first checkpoint that is there and does not load, unless the servers are away."""
    for _ in range(10_000):
        time.sleep(0.05)
        if path := shoalfs.latest_checkpoint(directory):
            try:
                load(path)
                loaded.value = step_of(path)
            except OSError, dcp.CheckpointException:
                if os.path.exists(path) and not os.path.exists(f"{sys.argv[4]}/outage"):
                    raise


def main(*directories):
    saved, loaded, ranks = FORK.RawValue("q"), FORK.RawValue("q"), []
    reader = FORK.Process(target=read, args=(directories[2], loaded), daemon=True)
    reader.start()
    for number, command in enumerate(map(str.strip, sys.stdin)):
        if command == "start":
            arguments = [(rank, directories[rank % 2], f"{sys.argv[4]}/{number}", saved) for rank in range(RANKS)]
            ranks = [FORK.Process(target=train, args=one, daemon=True) for one in arguments]
        for rank in ranks if command in ("start", "kill") else ():
            getattr(rank, command)()
        assert reader.is_alive(), "the reader has met a half"
        print(saved.value, loaded.value, sum(rank.is_alive() for rank in ranks), flush=True)
    for path in Path(directories[2]).glob("[0-9]*"):
        load(path)


if __name__ == "__main__":
    main(*sys.argv[1:4])
