"""The real readers of Parquet, Lance, HDF5 and token files. Workloads as in programs.py.

Each format has the same table: rows with a number and 2,048 tokens, in four files. All rows that are read are compared.
"""

import os

from shoalfs.cli.bench import workloads as w
from shoalfs.cli.bench.workloads import MIB

FILES = 4
TOKENS = 2_048
ROW_BYTES = 2 * TOKENS
GROUP_ROWS = 2_048  # of a row group, and of a batch of a scan
CHUNK_ROWS = 16  # of a chunk of HDF5
BATCH_ROWS = 64  # that a sampler takes at a time
SAMPLED_SHARE = 16  # it ends after one in so many rows, while most of its reads are still cold


def _tokens(numbers):
    """The tokens of these rows: windows of BLOB."""
    import numpy as np

    windows = np.lib.stride_tricks.sliding_window_view(np.frombuffer(w.BLOB, np.uint16), TOKENS)
    return windows[np.asarray(numbers) * 2_053 % len(windows)]


def _table(numbers):
    import pyarrow as pa

    tokens = pa.py_buffer(_tokens(numbers))
    return pa.table(
        {"row": numbers, "tokens": pa.Array.from_buffers(pa.binary(ROW_BYTES), len(numbers), [None, tokens])}
    )


def _from_arrow(batch):
    import numpy as np

    column = batch.column("tokens")
    tokens = np.frombuffer(column.buffers()[1], np.uint16, len(column) * TOKENS, column.offset * ROW_BYTES)
    return batch.column("row").to_numpy(), tokens.reshape(-1, TOKENS)


def write_table(me, kind, rows):
    """``rows``: of each file."""
    import h5py
    import lance
    import numpy as np
    from pyarrow import parquet

    os.mkdir(kind)
    yield
    for file in range(FILES):
        numbers, path = np.arange(file * rows, (file + 1) * rows), f"{kind}/{file}"
        if kind == "parquet":
            parquet.write_table(_table(numbers), path, row_group_size=GROUP_ROWS, use_dictionary=False)
        elif kind == "lance":
            lance.write_dataset(_table(numbers), f"{kind}/table", mode="append" if file else "create")
        elif kind == "hdf5":
            with h5py.File(path, "w") as stored:
                stored.create_dataset("tokens", data=_tokens(numbers), chunks=(CHUNK_ROWS, TOKENS))
        else:
            _tokens(numbers).tofile(path)
    w.sync_directory(kind)
    yield FILES * rows * ROW_BYTES / MIB


# Each reader imports its library, yields once, and then yields the numbers and the tokens of batches of rows.


def _parquet_scan(rows, chance):
    from pyarrow import dataset

    yield
    yield from map(_from_arrow, dataset.dataset("parquet").to_batches())


def _parquet_groups(rows, chance):
    from pyarrow import parquet

    yield
    files = [parquet.ParquetFile(f"parquet/{file}") for file in range(FILES)]
    for file, group in w.shuffled([(one, group) for one in files for group in range(one.num_row_groups)], 5):
        yield from map(_from_arrow, file.read_row_group(group).to_batches())


def _lance_scan(rows, chance):
    import lance

    yield
    yield from map(_from_arrow, lance.dataset("lance/table").to_batches(batch_size=GROUP_ROWS))


def _lance_take(rows, chance):
    import lance

    yield
    table = lance.dataset("lance/table")
    for _ in range(1 + FILES * rows // SAMPLED_SHARE // BATCH_ROWS):
        yield from map(_from_arrow, table.take(chance.choice(FILES * rows, BATCH_ROWS, replace=False)).to_batches())


def _hdf5_scan(rows, chance):
    import h5py

    yield
    for file in range(FILES):
        with h5py.File(f"hdf5/{file}") as stored:
            for start in range(0, rows, GROUP_ROWS):
                tokens = stored["tokens"][start : start + GROUP_ROWS]
                yield range(file * rows + start, file * rows + start + len(tokens)), tokens


def _sample(tables, rows, chance):
    for _ in range(1 + FILES * rows // SAMPLED_SHARE // BATCH_ROWS):
        numbers = chance.choice(FILES * rows, BATCH_ROWS, replace=False)
        yield numbers, [tables[number // rows][number % rows] for number in numbers]


def _hdf5_rows(rows, chance):
    import h5py

    yield
    yield from _sample([h5py.File(f"hdf5/{file}")["tokens"] for file in range(FILES)], rows, chance)


def _token_windows(rows, chance):
    import numpy as np

    yield
    tables = [np.memmap(f"tokens/{file}", np.uint16, "r", shape=(rows, TOKENS)) for file in range(FILES)]
    yield from _sample(tables, rows, chance)


READERS = {
    "parquet_scan": ("Parquet: scan with `pyarrow.dataset`", _parquet_scan),
    "parquet_groups": ("Parquet: shuffled row groups", _parquet_groups),
    "lance_scan": ("Lance: scan", _lance_scan),
    "lance_take": ("Lance: random rows", _lance_take),
    "hdf5_scan": ("HDF5: scan", _hdf5_scan),
    "hdf5_rows": ("HDF5: random rows", _hdf5_rows),
    "tokens_windows": ("token files: random rows of `numpy.memmap`", _token_windows),
}


def read_table(me, reader, rows):
    import numpy as np

    batches, done = READERS[reader][1](rows, np.random.default_rng(6)), 0
    _from_arrow(_table(np.arange(1)).to_batches()[0])  # Arrow imports further modules at its first conversion
    yield next(batches)
    for numbers, tokens in me.within(batches):
        if not np.array_equal(tokens, _tokens(numbers)):
            raise w.WrongBytes(f"{reader}: the rows that were read are not those that were written")
        done += len(numbers)
    yield done * ROW_BYTES / MIB
