"""A PyTorch job of two ranks: outage_job.py CONTROL REFERENCE DIRECTORY_0 DIRECTORY_1.

It trains twice: in the local directory REFERENCE, and then with each rank on its own mount of one directory. Each rank
has a DataLoader and a log, both append to a shared log, and both go on from each checkpoint that rank 0 writes. It
handles no error. In the local directory CONTROL it reports its phase and its weights. It leaves the middle of a
phase only once the file `go-PHASE` is there, so that a fault cannot come too late.
"""

import hashlib
import os
import sys
import time
from datetime import timedelta
from pathlib import Path

import torch
import torch.distributed as dist
from torch.utils.data import DataLoader, Dataset, DistributedSampler

PHASES = 3
STEPS = 12  # of each phase
CHECKPOINT_STEPS = 3
BATCH = 4
FEATURES = 8_192  # a sample is too large for its inode
SAMPLES = 2 * BATCH * STEPS * PHASES  # each is read once, so none comes from a cache


class Samples(Dataset):
    def __init__(self, directory):
        self.directory = directory

    def __len__(self):
        return SAMPLES

    def __getitem__(self, index):
        row = torch.frombuffer(bytearray((self.directory / str(index)).read_bytes()), dtype=torch.float32)
        return row, row[:64].sum(0, keepdim=True)


def write_samples(directory):
    directory.mkdir()
    generator = torch.Generator().manual_seed(1)
    for index in range(SAMPLES):
        row = torch.randn(FEATURES, generator=generator)
        (directory / str(index)).write_bytes(bytes(row.view(torch.uint8).tolist()))


def save(state, path):
    with open(f"{path}.new", "wb") as file:
        torch.save(state, file)
        file.flush()
        os.fsync(file.fileno())
    os.replace(f"{path}.new", path)


def checkpoint(rank, directory, model, optimizer, step):
    path = directory / f"step-{step}.pt"
    if rank == 0:
        save((model.state_dict(), optimizer.state_dict()), path)
        (directory / f"step-{step - 2 * CHECKPOINT_STEPS}.pt").unlink(missing_ok=True)
    dist.barrier()
    weights, moments = torch.load(path)
    model.load_state_dict(weights)
    optimizer.load_state_dict(moments)


def train(rank, directory, before_step):
    """Returns a digest of the weights."""
    if rank == 0:
        write_samples(directory / "samples")
    dist.barrier()
    torch.manual_seed(2)
    model = torch.nn.Sequential(torch.nn.Linear(FEATURES, 32), torch.nn.Tanh(), torch.nn.Linear(32, 1))
    parallel = torch.nn.parallel.DistributedDataParallel(model)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.001, momentum=0.9)
    samples = Samples(directory / "samples")
    loader = DataLoader(samples, BATCH, sampler=DistributedSampler(samples, seed=3), num_workers=1)
    with open(directory / f"rank-{rank}.log", "a", 1) as own, open(directory / "shared.log", "a", 1) as shared:
        for step, (rows, targets) in enumerate(loader, 1):
            optimizer.zero_grad()
            loss = torch.nn.functional.mse_loss(parallel(rows), targets)
            loss.backward()
            optimizer.step()
            for log in (shared, own):
                print(f"rank {rank} step {step} loss {loss.item().hex()}", file=log)
            before_step(step + 1)
            if step % CHECKPOINT_STEPS == 0:
                checkpoint(rank, directory, model, optimizer, step)
    flat = torch.cat([weights.detach().flatten() for weights in model.parameters()])
    assert flat.isfinite().all()
    return hashlib.sha256(bytes(flat.view(torch.uint8).tolist())).hexdigest()


def main():
    control, reference, *directories = map(Path, sys.argv[1:])
    child = os.fork()
    rank = 0 if child else 1
    torch.set_num_threads(1)
    os.environ["GLOO_SOCKET_IFNAME"] = "lo"
    dist.init_process_group("gloo", f"file://{control}/store", timedelta(hours=1), 2, rank)

    def before_step(step):
        phase, within = divmod(step, STEPS)
        if within == 2 and phase < PHASES:
            (control / f"in-{phase}").touch()
        while within == STEPS // 2 and not (control / f"go-{phase}").exists():
            time.sleep(0.01)

    (control / f"undisturbed-{rank}").write_text(train(rank, reference, lambda step: None))
    (control / f"weights-{rank}").write_text(train(rank, directories[rank], before_step))
    dist.destroy_process_group()
    if child:
        sys.exit(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))


if __name__ == "__main__":
    main()
