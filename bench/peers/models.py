"""The ways in which a server loads a model at its start. Workloads as in programs.py.

Each loader brings all tensors into memory of the process. Their bytes are compared after the time was taken.
"""

import json
import mmap
import os
from concurrent.futures import ThreadPoolExecutor

from shoalfs.cli.bench import workloads as w
from shoalfs.cli.bench.workloads import MIB, TENSOR_MIB

PATH = "model.safetensors"
TENSOR_BYTES = TENSOR_MIB * MIB
THREADS = 8


def _name(number):
    return f"layer.{number:05}"


def save_model(me, tensors):
    """Write a model in the format of safetensors: the length of a header, the header in JSON, and the tensors."""
    places = {_name(n): [n * TENSOR_BYTES, (n + 1) * TENSOR_BYTES] for n in range(tensors)}
    header = json.dumps(
        {name: {"dtype": "U8", "shape": [TENSOR_BYTES], "data_offsets": at} for name, at in places.items()}
    )
    header += " " * (-(8 + len(header)) % mmap.PAGESIZE)  # O_DIRECT needs aligned offsets
    yield
    with open(PATH, "wb") as file:
        file.write(len(header).to_bytes(8, "little") + header.encode())
        for offset in range(0, tensors * TENSOR_BYTES, MIB):
            file.write(memoryview(w.BLOB)[w.place_of(offset) :][:MIB])
        file.flush()
        os.fsync(file)
    yield tensors * TENSOR_MIB


def _direct(tensors):
    def read(number):
        tensor = mmap.mmap(-1, TENSOR_BYTES, flags=mmap.MAP_PRIVATE)
        os.preadv(fd, [tensor], first + number * TENSOR_BYTES)
        return _name(number), tensor

    yield
    fd = os.open(PATH, os.O_RDONLY | os.O_DIRECT)
    first = os.fstat(fd).st_size - tensors * TENSOR_BYTES
    with ThreadPoolExecutor(THREADS) as threads:
        yield dict(threads.map(read, range(tensors)))


def _safetensors(_):
    from safetensors.torch import load_file

    yield
    yield {name: mapped.clone().numpy() for name, mapped in load_file(PATH).items()}


def _fastsafetensors(_):
    import torch  # noqa: F401 - else the loader would import it while it is timed
    from fastsafetensors import fastsafe_open

    yield
    with fastsafe_open(PATH, nogds=True) as model:
        yield {name: model.get_tensor(name).numpy() for name in model.keys()}  # noqa: SIM118 - it is no dict


def _streamer(_):
    from runai_model_streamer import SafetensorsStreamer

    yield
    with SafetensorsStreamer() as streamer:
        streamer.stream_file(os.path.abspath(PATH))
        yield {name: tensor.clone().numpy() for name, tensor in streamer.get_tensors()}  # it reuses its buffer


LOADERS = {
    "direct": (f"{THREADS} threads with O_DIRECT", _direct),
    "safetensors": ("safetensors", _safetensors),
    "fastsafetensors": ("fastsafetensors", _fastsafetensors),
    "streamer": ("Run:ai Model Streamer", _streamer),
}


def load_model(me, loader, tensors):
    steps = LOADERS[loader][1](tensors)
    yield next(steps)
    loaded = next(steps)
    yield tensors * TENSOR_MIB
    for offset in range(0, tensors * TENSOR_BYTES, MIB):
        number, at = divmod(offset, TENSOR_BYTES)
        w.check(memoryview(loaded[_name(number)])[at : at + MIB], PATH, w.place_of(offset), MIB)
