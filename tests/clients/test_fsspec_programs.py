"""Programs that know nothing of shoalfs, and use shoal:// by its name."""

import datasets
import numpy as np
import pandas as pd
import pyarrow as pa
import pyarrow.dataset
import pyarrow.parquet as pq
import pytest
import torch
import torch.distributed.checkpoint as dcp
import zarr
from torch.distributed.checkpoint.fsspec_filesystem import FsspecReader, FsspecWriter

from shoalfs.fsspec import ShoalFileSystem


@pytest.fixture
def options(cluster):
    return {"state": str(cluster.state)}


@pytest.fixture
def url(here):
    return f"shoal://{here}"


def test_pandas(url, options, there):
    table = pd.DataFrame({"a": range(1000), "b": [f"text {n}" for n in range(1000)]})
    table.to_csv(f"{url}/t.csv", index=False, storage_options=options)
    table.to_parquet(f"{url}/new/t.parquet", storage_options=options)
    assert pd.read_csv(f"{url}/t.csv", storage_options=options).equals(table)
    assert pd.read_parquet(f"{url}/new/t.parquet", storage_options=options).equals(table)
    assert pd.read_parquet(there / "new/t.parquet").equals(table)


def test_pyarrow_reads_the_columns_and_files_that_are_asked_for(here, options):
    fs = ShoalFileSystem(**options)
    table = pa.table({"part": [n % 3 for n in range(30_000)], "value": range(30_000)})
    pa.dataset.write_dataset(table, f"{here}/set", format="parquet", partitioning=["part"], filesystem=fs)
    found = pa.dataset.dataset(f"{here}/set", partitioning=["part"], filesystem=fs)
    assert found.to_table(columns=["value"], filter=pa.dataset.field("part") == 1).num_rows == 10_000
    pq.write_table(table, f"{here}/one.parquet", filesystem=fs, row_group_size=1000)
    with pq.ParquetFile(f"{here}/one.parquet", filesystem=fs) as file:
        assert file.read_row_group(7)["value"][0].as_py() == 7000


def test_zarr(url, options):
    array = zarr.create_array(f"{url}/a.zarr", shape=(200, 300), chunks=(50, 100), dtype="f4", storage_options=options)
    numbers = np.random.default_rng(1).random((200, 300), dtype="f4")
    array[:] = numbers
    again = zarr.open_array(f"{url}/a.zarr", mode="r", storage_options=options)
    assert np.array_equal(again[30:170, 90:210], numbers[30:170, 90:210])


def test_datasets_of_hugging_face(url, options):
    data = datasets.Dataset.from_dict({"text": [f"line {n}" for n in range(500)], "label": [n % 2 for n in range(500)]})
    data.save_to_disk(f"{url}/saved", num_shards=3, storage_options=options)
    again = datasets.load_from_disk(f"{url}/saved", storage_options=options)
    assert again.to_dict() == data.to_dict()


@pytest.mark.filterwarnings("ignore:torch.distributed is disabled")
def test_a_distributed_checkpoint(url, options, there):
    state = {"weights": torch.arange(100_000.0).reshape(100, 1000), "step": 7}
    dcp.save(
        state, storage_writer=FsspecWriter(f"{url}/step-7", durable=True, sync_files=False, **options), no_dist=True
    )
    loaded = {"weights": torch.zeros(100, 1000), "step": 0}
    dcp.load(loaded, storage_reader=FsspecReader(f"{url}/step-7", **options), no_dist=True)
    assert loaded["step"] == 7
    assert torch.equal(loaded["weights"], state["weights"])
    dcp.load(loaded, storage_reader=dcp.FileSystemReader(there / "step-7"), no_dist=True)
