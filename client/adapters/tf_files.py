"""A tf.data source of files, read without a mount, and fetched ahead in the order of the epoch."""

import random
from collections.abc import Iterator, Sequence
from itertools import count
from typing import Any

from shoalfs.client.adapters.clients import missing, shared_client
from shoalfs.client.adapters.epoch import Share, announced
from shoalfs.client.adapters.read_ahead import AHEAD_BYTES_DEFAULT, ReadAhead
from shoalfs.client.connect import Target

try:
    import tensorflow as tf
except ImportError as error:
    raise missing("tensorflow", "tensorflow-cpu") from error


def file_dataset(
    paths: Sequence[str],
    *,
    shuffle: bool = True,
    seed: int = 0,
    epoch: int = 0,
    rank: int = 0,
    ranks: int = 1,
    read_together: int = 256,
    target: Target = None,
    root: str = "",
    config: str | None = None,
    state: str | None = None,
    ahead_bytes: int = AHEAD_BYTES_DEFAULT,
) -> Any:
    """A tf.data.Dataset of pairs: the path and the bytes of each file, both as string tensors.

    Each iteration is an epoch of its own, from number ``epoch`` on, shuffled by ``seed`` and that number. Each of
    ``ranks`` gets as many files as the others. ``read_together``: files that are read with one call. ``target``,
    ``root``, ``config`` and ``state`` are those of :func:`shoalfs.connect`. Errors of files have their path.
    """
    client = shared_client(target, root=root, config=config, state=state, ahead_bytes=ahead_bytes)
    share = Share(len(paths), read_together, rank, ranks)
    epochs = count(epoch)

    def read(numbers: Sequence[int]) -> list[bytes]:
        found = []
        for data in client.read_many([paths[number] for number in numbers]):
            if isinstance(data, OSError):
                raise data
            found.append(data)
        return found

    def batches() -> Iterator[tuple[list[str], list[bytes]]]:
        order = list(range(len(paths)))
        if shuffle:
            random.Random(f"{seed} {next(epochs)}").shuffle(order)  # noqa: S311 - no secret
        ahead = ReadAhead(lambda numbers: client.prefetch([paths[number] for number in numbers]), ahead_bytes)
        for batch in announced(share.batches(order), 1, read_together):
            ahead.reading(batch)
            found = read(batch)
            ahead.expect(batch.coming)
            yield [paths[number] for number in batch], found

    strings = tf.TensorSpec([None], tf.string)
    return tf.data.Dataset.from_generator(batches, output_signature=(strings, strings)).unbatch()
