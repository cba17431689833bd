"""Checkpoints, as the libraries themselves save and load them. Workloads as in programs.py.

Each rank has tensors of the sizes that a transformer has, and a directory of its own. A save counts until its files are
on the disks. Loaded tensors are compared after the time was taken.
"""

import os
import random
import warnings
from pathlib import Path

from shoalfs.cli.bench import workloads as w
from shoalfs.cli.bench.workloads import KIB, MIB

TENSORS_BYTES = (4 * KIB, 16 * KIB, 2_304 * KIB, 9 * MIB, 16 * MIB, 64 * MIB)  # from a norm to an embedding


def _state(rank, mib):
    import numpy as np
    import torch

    torch.set_num_threads(1)
    chance, numbers, state, left = random.Random(rank), np.random.default_rng(rank), {}, mib * MIB
    while left:
        left -= (size := min(left, chance.choice(TENSORS_BYTES)))
        state[f"layer{len(state)}"] = torch.from_numpy(numbers.random(size // 4, dtype=np.float32))
    return state


# Each of the following imports its library, and returns a function that saves the state and one that loads it.


def _torch(state, directory):
    import torch

    return lambda: torch.save(state, directory / "state.pt"), lambda: torch.load(directory / "state.pt")


def _safetensors(state, directory):
    from safetensors.torch import load_file, save_file

    path = directory / "model.safetensors"
    return lambda: save_file(state, path), lambda: {name: mapped.clone() for name, mapped in load_file(path).items()}


def _distributed(state, directory):
    import torch
    from torch.distributed import checkpoint

    def load():
        model = {name: torch.empty_like(tensor) for name, tensor in state.items()}
        checkpoint.load(model, checkpoint_id=directory, no_dist=True)
        return model

    warnings.filterwarnings("ignore", "torch.distributed is ")  # it is not needed for one rank's directory
    return lambda: checkpoint.save(state, checkpoint_id=directory, no_dist=True), load


def _numpy(state, directory):
    import numpy as np

    def save():
        for name, tensor in state.items():
            np.save(directory / name, tensor.numpy())

    return save, lambda: {name: np.load(directory / f"{name}.npy") for name in state}


def _hdf5(state, directory):
    import h5py

    def save():
        with h5py.File(directory / "weights.h5", "w") as file:
            for name, tensor in state.items():
                file.create_dataset(name, data=tensor.numpy())

    def load():
        with h5py.File(directory / "weights.h5") as file:
            return {name: stored[()] for name, stored in file.items()}

    return save, load


LIBRARIES = {
    "torch": ("`torch.save`", _torch),
    "safetensors": ("safetensors", _safetensors),
    "distributed": ("`torch.distributed.checkpoint`", _distributed),
    "numpy": ("NumPy, a file for each tensor", _numpy),
    "hdf5": ("HDF5", _hdf5),
}


def _directory(me, library):
    return Path(f"{library}-{me.total}/{me.number}")


def save_checkpoint(me, library, mib):
    (directory := _directory(me, library)).mkdir(parents=True)
    save, _ = LIBRARIES[library][1](_state(me.number, mib), directory)
    yield
    save()
    for path in (*directory.iterdir(), directory):
        w.sync_directory(path)  # it syncs files too
    os.sync()  # the fsync of MooseFS does not wait for its disks
    yield mib


def load_checkpoint(me, library, mib):
    import numpy as np

    _, load = LIBRARIES[library][1](state := _state(me.number, mib), _directory(me, library))
    yield
    loaded = load()
    yield mib
    if loaded.keys() != state.keys() or not all(np.array_equal(loaded[name], state[name]) for name in state):
        raise w.WrongBytes(f"{_directory(me, library)}: the tensors that were loaded are not those that were saved")
