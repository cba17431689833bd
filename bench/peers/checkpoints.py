"""Checkpoints, as the libraries themselves save and load them. Workloads as in programs.py.

Each rank has a directory, and tensors of the sizes that a transformer has on its device. A save counts until
its files are on the disks, and a load until the tensors are on the device. They are compared after the time was taken.
"""

import mmap
import os
import random
import warnings
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

from bench.peers.devices import open_device

from shoalfs.cli.bench import workloads as w
from shoalfs.cli.bench.workloads import KIB, MIB

TENSORS_BYTES = (4 * KIB, 16 * KIB, 2_304 * KIB, 9 * MIB, 16 * MIB, 64 * MIB)  # from a norm to an embedding
THREADS = 8
BUFFER_BYTES = 16 * MIB  # of each of them


def _state(rank, mib, device):
    import numpy as np
    import torch

    chance, numbers, state, left = random.Random(rank), np.random.default_rng(rank), {}, mib * MIB
    while left:
        left -= (size := min(left, chance.choice(TENSORS_BYTES)))
        state[f"layer{len(state)}"] = torch.from_numpy(numbers.random(size // 4, dtype=np.float32)).to(device)
    return state


def _unset_like(state):
    return {name: tensor.new_empty(tensor.shape) for name, tensor in state.items()}


# Each of the following imports its library, and returns a function that saves the state and one that loads it.


def _torch(state, directory, device):
    import torch

    path = directory / "state.pt"
    return lambda: torch.save(state, path), lambda: torch.load(path, map_location=device)


def _safetensors(state, directory, device):
    from safetensors.torch import load_file, save_file

    def load():
        loaded = load_file(path, device)
        return {name: mapped.clone() for name, mapped in loaded.items()} if device == "cpu" else loaded

    path = directory / "model.safetensors"
    return lambda: save_file(state, path), load


def _distributed(state, directory, device):
    from torch.distributed import checkpoint

    def load():
        checkpoint.load(model := _unset_like(state), checkpoint_id=directory, no_dist=True)
        return model

    warnings.filterwarnings("ignore", "torch.distributed is ")  # it is not needed for one rank's directory
    return lambda: checkpoint.save(state, checkpoint_id=directory, no_dist=True), load


def _numpy(state, directory, device):
    import numpy as np
    import torch

    def save():
        for name, tensor in state.items():
            np.save(directory / name, tensor.cpu().numpy())

    return save, lambda: {name: torch.from_numpy(np.load(directory / f"{name}.npy")).to(device) for name in state}


def _hdf5(state, directory, device):
    import h5py
    import torch

    def save():
        with h5py.File(directory / "weights.h5", "w") as file:
            for name, tensor in state.items():
                file.create_dataset(name, data=tensor.cpu().numpy())

    def load():
        with h5py.File(directory / "weights.h5") as file:
            return {name: torch.from_numpy(stored[()]).to(device) for name, stored in file.items()}

    return save, load


def _shares(state):
    """Cut the tensors into pieces that fit a buffer. Each thread gets those of one part of the file, with offsets."""
    shares, offset, size = [[] for _ in range(THREADS)], 0, sum(tensor.nbytes for tensor in state.values())
    for tensor in state.values():
        for piece in tensor.split(BUFFER_BYTES // tensor.itemsize):
            shares[offset * THREADS // size].append((offset, piece))
            offset += piece.nbytes
    return shares


def _streamed(flags, state, directory, device):
    """As streaming savers and loaders do, each thread moves its part of one file through a pinned buffer."""
    import torch

    def write(fd, offset, piece, buffer):
        return os.pwrite(fd, buffer.copy_(piece).numpy(), offset)

    def read(fd, offset, piece, buffer):
        count = os.preadv(fd, [buffer.numpy()], offset)
        piece.copy_(buffer)
        return count

    def move(step, mode, tensors):
        def work(share, buffer):
            for offset, piece in share:
                if step(fd, offset, piece, buffer[: len(piece)]) != piece.nbytes:
                    raise w.WrongBytes(f"{path}: a call at {offset} has moved too few bytes")

        fd = os.open(path, mode | flags, 0o666)
        with ThreadPoolExecutor(THREADS) as threads:
            list(threads.map(work, _shares(tensors), buffers))
        os.close(fd)
        return tensors

    path, aligned = directory / "tensors", partial(mmap.mmap, -1, BUFFER_BYTES, flags=mmap.MAP_PRIVATE)
    buffers = [torch.frombuffer(aligned(), dtype=torch.float32).zero_() for _ in range(THREADS)]
    if device != "cpu":
        buffers = [buffer.pin_memory() for buffer in buffers]
    return lambda: move(write, os.O_WRONLY | os.O_CREAT, state), lambda: move(read, os.O_RDONLY, _unset_like(state))


OF_PYTORCH = {
    "torch": ("`torch.save`", _torch),
    "safetensors": ("safetensors", _safetensors),
    "distributed": ("`torch.distributed.checkpoint`", _distributed),
}
LIBRARIES = OF_PYTORCH | {"numpy": ("NumPy, a file for each tensor", _numpy), "hdf5": ("HDF5", _hdf5)}
STREAMED = {
    "threads": (f"{THREADS} threads", partial(_streamed, 0)),
    "direct": (f"{THREADS} threads with O_DIRECT", partial(_streamed, os.O_DIRECT)),
}
WAYS = LIBRARIES | STREAMED


def _directory(me, way):
    return Path(f"{way}-{me.total}/{me.number}")


def _prepared_save(me, way, mib, device, directory):
    directory.mkdir(parents=True)
    wait = open_device(device, me.number)
    save, _ = WAYS[way][1](_state(me.number, mib, device), directory, device)
    wait()
    return save


def _sync(directory):
    for path in (*directory.iterdir(), directory):
        w.sync_directory(path)  # it syncs files too
    os.sync()  # the fsync of MooseFS does not wait for its disks


def save_checkpoint(me, way, mib, device):
    save = _prepared_save(me, way, mib, device, directory := _directory(me, way))
    yield
    save()
    _sync(directory)
    yield mib


def stall_for_checkpoint(me, way, mib, device):
    """Only the part of a save for which a training step waits: until the library returns."""
    save = _prepared_save(me, way, mib, device, directory := "stalled" / _directory(me, way))
    yield
    save()
    yield mib
    _sync(directory)


def load_checkpoint(me, way, mib, device):
    wait = open_device(device, me.number)
    _, load = WAYS[way][1](state := _state(me.number, mib, device), _directory(me, way), device)
    yield wait()
    loaded = load()
    wait()
    yield mib
    if loaded.keys() != state.keys() or not all(loaded[name].equal(state[name]) for name in state):
        raise w.WrongBytes(f"{_directory(me, way)}: the tensors that were loaded are not those that were saved")
