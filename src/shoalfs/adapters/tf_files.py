"""A tf.data source of files, read without a mount, and fetched ahead in the order of the epoch."""

import atexit
import os
import random
import time
import warnings
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from itertools import chain, count, repeat
from typing import Any, Final

from shoalfs.adapters.clients import explained, missing
from shoalfs.adapters.epoch import Share, announced
from shoalfs.adapters.frozen_batches import FrozenBatches, groups_for
from shoalfs.adapters.read_ahead import AHEAD_BYTES_DEFAULT, ReadAhead
from shoalfs.adapters.window_order import WindowOrder
from shoalfs.client.connect import Target
from shoalfs.client.mount_paths import client_path
from shoalfs.client.process_clients import shared_client
from shoalfs.client.sync_client import Client
from shoalfs.datasets.version import Files

try:
    import tensorflow as tf
except ImportError as error:
    raise missing("tensorflow", "tensorflow-cpu") from error

type _Found = tuple[list[bytes], list[bytes], list[bytes]]  # the paths, the bytes and the errors of a batch
type _Reader = "FrozenBatches | _LiveBatches"

_RETURN_S: Final = 0.2  # for TensorFlow's own Python code, which runs after a generator has yielded
_SAME_ORDER: Final = (
    "file_dataset gives the same order in each iteration, so that take and skip divide its files: pass reshuffle=True "
    "for a new order each time, or reshuffle=False to keep this one"
)


class _ExitGuard:
    """Keeps the interpreter from shutting down while a thread of TensorFlow runs one of our generators. Python would
    end that thread in the middle of the call, and the iterator's destructor would wait for it forever."""

    def __init__(self) -> None:
        self._running: set[object] = set()
        self._was_used = self._is_exiting = False
        os.register_at_fork(after_in_child=self._running.clear)
        atexit.register(self._stop)

    def guarded[T](self, items: Iterator[T]) -> Iterator[T]:
        self._was_used = True
        while True:
            self._running.add(items)
            try:
                item = None if self._is_exiting else next(items, None)
            finally:
                self._running.discard(items)
            if item is None:
                return
            yield item

    def _stop(self) -> None:
        self._is_exiting = True
        while self._running:
            time.sleep(_RETURN_S)
        if self._was_used:
            time.sleep(_RETURN_S)


_exit_guard: Final = _ExitGuard()


def file_dataset(
    paths: Sequence[str],
    *,
    shuffle: bool = True,
    reshuffle: bool | None = None,
    seed: int = 0,
    epoch: int = 0,
    rank: int | None = None,
    ranks: int = 1,
    read_together: int = 256,
    target: Target = None,
    root: str = "",
    config: str | None = None,
    state: str | None = None,
    ahead_bytes: int = AHEAD_BYTES_DEFAULT,
    window_bytes: int = 0,
) -> Any:
    """Return a tf.data.Dataset of pairs: the path and the bytes of each file, both as string tensors.

    The order depends on ``seed`` and ``epoch``. It is the same in each iteration, because ``take``, ``skip`` and
    distribution strategies divide a dataset by position. With ``reshuffle`` each iteration is the next epoch instead.

    Each of ``ranks`` gets as many files as the others, and the same ones in every epoch: the ranks cannot agree on the
    number of the epoch, since any may iterate more often than the others. A strategy does not divide a rank's files
    again. ``read_together`` files are read with one call.

    ``target``, ``root``, ``config`` and ``state`` are those of :func:`shoalfs.connect`. ``paths`` may be the
    ``files()`` of :func:`shoalfs.open_dataset`; then ``window_bytes`` is as for EpochLoader. A file that cannot be read
    raises tf.errors.InvalidArgumentError with its path, and the iteration can continue with the next one.

    >>> from shoalfs.tensorflow import file_dataset
    >>> with shoalfs.connect() as client:
    ...     client.write("/cat.txt", b"meow")
    >>> list(file_dataset(["/cat.txt"]).as_numpy_iterator())
    [(b'/cat.txt', b'meow')]
    """
    if rank is None and ranks > 1:
        raise ValueError(f"ranks={ranks} without rank: all would read the same part: pass rank=, too")
    share = Share(len(paths), read_together, rank or 0, ranks)
    groups = groups_for(paths, window_bytes, shuffle=shuffle)
    windows = None if groups is None else WindowOrder(groups, share, 1, window_bytes)
    epochs, finished = count(epoch) if reshuffle else repeat(epoch), count(1)
    connect = partial(shared_client, target, root=root, config=config, state=state, ahead_bytes=ahead_bytes)
    new_reader = _reader_of(paths, 1 if windows is None else windows.run_files, connect)

    def batches() -> Iterator[_Found]:
        order = _shuffled(share, windows, seed, next(epochs)) if shuffle else share.batches(range(len(paths)))
        reader = new_reader()
        ahead = ReadAhead(reader.fetch, ahead_bytes)
        for batch in announced(order, 1, read_together):
            ahead.reading(batch)
            found = _read(reader, batch, [paths[number] for number in batch])
            ahead.expect(batch.coming)
            yield found
        if next(finished) == 2 and shuffle and reshuffle is None:
            warnings.warn(_SAME_ORDER, stacklevel=1)

    return _dataset(batches, share.size).with_options(_sharding(ranks, is_order_fixed=not (shuffle and reshuffle)))


def _dataset(batches: Callable[[], Iterator[_Found]], files: int) -> Any:
    strings = tf.TensorSpec([None], tf.string)
    source = tf.data.Dataset.from_generator(lambda: _exit_guard.guarded(batches()), output_signature=(strings,) * 3)
    return source.unbatch().apply(tf.data.experimental.assert_cardinality(files)).map(_checked)


def _reader_of(paths: Sequence[str], run_files: int, connect: Callable[[], Client]) -> Callable[[], _Reader]:
    """What makes the reader of one iteration."""
    if isinstance(paths, Files):
        return partial(FrozenBatches, paths, run_files)
    return partial(_LiveBatches, connect(), paths)


def _sharding(ranks: int, *, is_order_fixed: bool) -> Any:
    """The options that say how a strategy with several workers may divide the dataset.

    By default each worker reads all of it, and keeps some positions. That is right only if all have the same order.
    """
    options, policy = tf.data.Options(), tf.data.experimental.AutoShardPolicy
    if ranks > 1:
        options.experimental_distribute.auto_shard_policy = policy.OFF
    elif not is_order_fixed:
        options.experimental_distribute.auto_shard_policy = policy.FILE  # which a strategy refuses for a generator
    return options


def _shuffled(share: Share, windows: WindowOrder | None, seed: int, epoch: int) -> Iterator[list[int]]:
    to_ranks, in_rank = (random.Random(f"{seed} {one}").shuffle for one in (-1, epoch))  # noqa: S311 - no secret
    if windows is not None:
        return windows.batches(to_ranks, in_rank)
    order = list(range(share.files))
    if share.ranks > 1:
        to_ranks(order)
        order = list(chain.from_iterable(share.batches(order)))
    in_rank(order)
    return Share(len(order), share.batch_size).batches(order)


class _LiveBatches:
    def __init__(self, client: Client, paths: Sequence[str]) -> None:
        self._client = client
        self._paths = paths

    def fetch(self, numbers: Sequence[int]) -> int:
        return self._client.prefetch([client_path(self._paths[number]) for number in numbers])

    def read(self, numbers: Sequence[int]) -> list[bytes | OSError]:
        return self._client.read_many([client_path(self._paths[number]) for number in numbers])


def _read(reader: _Reader, numbers: Sequence[int], named: Sequence[str]) -> _Found:
    """Read a batch. An exception would end the generator as if the epoch were complete."""
    found: Sequence[bytes | OSError]
    try:
        found = reader.read(numbers)
    except OSError as error:
        found = [error] * len(named)
    errors = [_error_text(path, data) for path, data in zip(named, found, strict=True)]
    return list(map(os.fsencode, named)), [b"" if isinstance(data, OSError) else data for data in found], errors


def _error_text(path: str, found: bytes | OSError) -> bytes:
    if not isinstance(found, OSError):
        return b""
    return os.fsencode(f"cannot read {path}: {explained(found, path).strerror or found}")


@tf.autograph.experimental.do_not_convert  # type: ignore[untyped-decorator]
def _checked(path: Any, data: Any, error: Any) -> tuple[Any, Any]:
    with tf.control_dependencies([tf.debugging.Assert(tf.equal(error, b""), [error])]):
        return tf.identity(path), tf.identity(data)
