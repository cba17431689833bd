"""Training data in the order of the epoch: every file once, whatever the workers, ranks and restarts."""

import gc
import os
import random
import signal
import subprocess
import sys
import zlib
from itertools import islice

import pytest
import torch
import torch.distributed.checkpoint as dcp
from torch.utils.data import DataLoader

import shoalfs
from harness.frozen import freeze
from harness.sessions import NewSessions
from harness.waits import wait_until
from shoalfs.client.sync_client import Client
from shoalfs.torch import EpochLoader, FileDataset, MountedDataset

FILES = 300
BATCH = 16

pytestmark = [
    pytest.mark.filterwarnings("ignore:This DataLoader will create"),
]


@pytest.fixture(autouse=True)
def collected_here():
    """A failed DataLoader blocks its collector for 5 s per worker. In a later test that could be a client's thread."""
    yield
    gc.collect()


@pytest.fixture
def data(there):
    chance = random.Random(1)
    data = [b"%d:" % n + chance.randbytes(chance.choice([0, 100, 5000, 60_000])) for n in range(FILES)]
    for number, content in enumerate(data):
        (there / str(number)).write_bytes(content)
    return data


@pytest.fixture
def dataset(cluster, here, data):
    return FileDataset([f"{here}/{n}" for n in range(FILES)], state=str(cluster.state))


def numbers(batches):
    return [[int(item.split(b":")[0]) for item in batch] for batch in batches]


@pytest.mark.in_ci("0-None", "1-fork", "3-fork")
@pytest.mark.parametrize(("workers", "start"), [(0, None), (1, "fork"), (3, "fork"), (2, "spawn")])
def test_epoch_has_each_file_once_in_an_order_of_its_own(dataset, data, workers, start):
    loader = EpochLoader(dataset, BATCH, num_workers=workers, multiprocessing_context=start, collate_fn=list)
    epochs = [list(loader) for _ in range(3)]
    for epoch in epochs:
        assert len(epoch) == len(loader) == -(-FILES // BATCH)
        assert sorted(item for batch in epoch for item in batch) == sorted(data)
    assert epochs[0] != epochs[1] != epochs[2]
    loader.set_epoch(1)
    assert list(loader) == epochs[1]


def test_ranks_have_parts_of_the_same_length(dataset):
    parts = [numbers(EpochLoader(dataset, BATCH, rank=rank, ranks=7, collate_fn=list)) for rank in range(7)]
    assert {len(part) for part in parts} == {3}
    assert {number for part in parts for batch in part for number in batch} == set(range(FILES))


@pytest.mark.parametrize("workers", [0, 2])
def test_a_later_run_goes_on_with_the_next_batch(dataset, workers):
    def loader(**options):
        return EpochLoader(dataset, BATCH, num_workers=workers, collate_fn=list, **options)

    whole = numbers(loader())
    first = loader()
    batches = iter(first)
    begun = numbers([next(batches) for _ in range(5)])
    state = first.state_dict()
    second = loader()
    second.load_state_dict(state)
    second.set_epoch(0)  # as programs do at the beginning of each epoch
    assert begun + numbers(second) == whole
    assert second.state_dict()["epoch"] == 1
    third = loader()
    third.set_epoch(1)
    assert numbers(second) == numbers(third)
    with pytest.raises(ValueError, match="seed is 3 and was 0"):
        loader(seed=3).load_state_dict(state)


def test_an_epoch_that_was_left_does_not_disturb_the_next(dataset, data):
    loader = EpochLoader(dataset, BATCH, num_workers=2, collate_fn=list)
    for batch in loader:
        assert len(batch) == BATCH
        break
    assert sorted(item for batch in loader for item in batch) == sorted(data)


@pytest.fixture
def fetched(monkeypatch):
    """The paths whose prefetch has ended in this process."""
    paths, prefetch = set(), Client.prefetch

    def noting(client, asked):
        size_bytes = prefetch(client, asked)
        paths.update(asked)
        return size_bytes

    monkeypatch.setattr(Client, "prefetch", noting)
    return paths


def test_what_is_written_after_it_was_fetched_is_read(dataset, there, fetched):
    loader = EpochLoader(dataset, BATCH, collate_fn=list)
    batches = iter(loader)
    read = numbers(islice(batches, len(loader) // 2 + 1))  # it gets one batch further ahead with each
    others = set(dataset.paths) - {dataset.paths[number] for batch in read for number in batch}
    wait_until(lambda: others <= fetched, "all others are fetched")
    for number in range(FILES):
        (there / str(number)).write_bytes(b"%d:new" % number)
    for batch in batches:
        assert all(item.endswith(b":new") for item in batch)


@pytest.mark.parametrize("workers", [0, 2])
def test_each_batch_but_a_workers_first_is_there_before_it_is_read(dataset, fetched, workers):
    """In one of two ranks, and after a restart in mid-epoch."""
    dataset.load = lambda path, content: path in fetched
    start = "fork" if workers else None
    loader = EpochLoader(
        dataset, BATCH, rank=1, ranks=2, num_workers=workers, multiprocessing_context=start, collate_fn=all
    )
    loader.load_state_dict(loader.state_dict() | {"batch": 3})
    assert list(loader) == [number >= max(1, workers) for number in range(len(loader) - 3)]


SCRIPT = """
import multiprocessing, sys
from shoalfs.torch import EpochLoader, FileDataset
dataset = FileDataset(sys.argv[2:], lambda path, data: len(data), state=sys.argv[1])
print(*next(iter(EpochLoader(dataset, 1, num_workers=1))).tolist())
multiprocessing.RLock()  # as a progress bar does, which sets the default start method
print(*next(iter(EpochLoader(dataset, 1, num_workers=1))).tolist())
multiprocessing.set_start_method("spawn", force=True)
assert EpochLoader(dataset, 1, num_workers=1).multiprocessing_context is None
"""


def test_script_with_workers_needs_no_guard_and_no_pickles(cluster, here, data, tmp_path):
    (script := tmp_path / "train.py").write_text(SCRIPT)
    command = [sys.executable, script, cluster.state, f"{here}/0"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=300, check=False)
    assert (done.returncode, done.stdout) == (0, 2 * f"{len(data[0])}\n"), done.stderr


@pytest.mark.in_ci("0")
@pytest.mark.parametrize("workers", [0, 2])
def test_errors_name_the_file(dataset, there, workers):
    (there / "77").unlink()
    with pytest.raises(FileNotFoundError, match=f"{there.name}/77"):
        list(EpochLoader(dataset, BATCH, num_workers=workers, collate_fn=list))

    def load(path, content):
        return 1 // (not path.endswith("/9"))

    dataset.paths = dataset.paths[:20]
    dataset.load = load
    with pytest.raises(ZeroDivisionError) as raised:
        list(EpochLoader(dataset, BATCH, num_workers=workers, multiprocessing_context="fork" if workers else None))
    assert f"{there.name}/9" in str(raised.value) + str(getattr(raised.value, "__notes__", ""))


@pytest.mark.parametrize("workers", [0, 2])
def test_epoch_goes_on_after_a_caught_error(dataset, there, workers):
    (there / str(BATCH)).unlink()
    loader = EpochLoader(dataset, BATCH, shuffle=False, num_workers=workers, collate_fn=list)
    batches = iter(loader)
    next(batches)
    with pytest.raises(FileNotFoundError):
        next(batches)
    assert loader.state_dict()["batch"] == 1, "a program that ends here repeats the batch"
    third = next(batches)
    assert loader.state_dict()["batch"] == 3
    assert [number for batch in numbers([third, *batches]) for number in batch] == list(range(2 * BATCH, FILES))


def numbered(paths):
    """A dataset whose item n is n, which needs no files."""
    return MountedDataset(range(len(paths)), paths, ahead_bytes=0)


PATHS = [f"/none/{number}" for number in range(40)]


def test_state_of_other_paths_or_order_is_refused():
    first = EpochLoader(numbered(PATHS), 4)
    next(iter(first))
    for other in (
        EpochLoader(numbered(PATHS[::-1]), 4),
        EpochLoader(numbered([f"{path}x" for path in PATHS]), 4),
        EpochLoader(numbered(PATHS), 4, shuffle=False),
    ):
        with pytest.raises(ValueError, match="files is 40 paths with hash"):
            other.load_state_dict(first.state_dict())


@pytest.mark.filterwarnings("ignore:torch.distributed is")
def test_state_of_release_0_2_0_is_loaded(tmp_path):
    state = {"epoch": 1, "batch": 3, "files": 40, "seed": 5, "batch_size": 4, "ranks": 1}
    rest = torch.randperm(40, generator=torch.Generator().manual_seed(6))[12:].tolist()
    loaders = [EpochLoader(numbered(PATHS), 4, seed=5) for _ in range(2)]
    loaders[0].load_state_dict(state)
    dcp.save({"loader": state}, checkpoint_id=tmp_path)
    dcp.load({"loader": loaders[1]}, checkpoint_id=tmp_path)
    for loader in loaders:
        assert torch.cat(list(loader)).tolist() == rest
    with pytest.raises(ValueError, match="files is 39 and was 40"):
        EpochLoader(numbered(PATHS[1:]), 4, seed=5).load_state_dict(state)


def test_ranks_cover_all_files_after_one_has_looked():
    ranks = [EpochLoader(numbered(PATHS), 4, rank=rank, ranks=2) for rank in range(2)]
    for _ in range(2):
        next(iter(ranks[0]))
        assert sorted(torch.cat([*ranks[0], *ranks[1]]).tolist()) == list(range(40))
    with pytest.warns(UserWarning, match="same batch each time"):
        assert len({tuple(next(iter(ranks[0])).tolist()) for _ in range(4)}) == 1


def test_ranks_cover_all_files_after_one_has_iterated_alone():
    ranks = [EpochLoader(numbered(PATHS), 4, rank=rank, ranks=2) for rank in range(2)]
    list(ranks[0])
    epochs = [[torch.cat(list(loader)).tolist() for loader in ranks] for _ in range(2)]
    assert all(sorted(first + second) == list(range(40)) for first, second in epochs)
    assert all(earlier != later for earlier, later in zip(*epochs, strict=True))
    for loader in ranks:
        loader.set_epoch(7)
    first, second = (torch.cat(list(loader)).tolist() for loader in ranks)
    assert sorted(first + second) == list(range(40))
    assert set(first) != set(epochs[0][0]), "a named epoch divides the files again"


@pytest.mark.parametrize("names_the_epoch", [False, True])
def test_rank_that_counts_epochs_itself_resumes_with_its_own_files(names_the_epoch):
    first, later = (EpochLoader(numbered(PATHS), 4, rank=1, ranks=2) for _ in range(2))
    list(first)
    batches = iter(first)
    next(batches), next(batches)
    later.load_state_dict(first.state_dict())
    if names_the_epoch:
        later.set_epoch(1)
    assert torch.cat(list(later)).tolist() == torch.cat(list(batches)).tolist()
    assert torch.cat(list(later)).tolist() == torch.cat(list(first)).tolist()


def test_ranks_without_a_rank_are_refused():
    with pytest.raises(ValueError, match="ranks=2 without rank"):
        list(EpochLoader(numbered(PATHS), 4, ranks=2))


def test_parts_of_random_split_stay_apart(dataset):
    parts = [EpochLoader(part, BATCH) for part in torch.utils.data.random_split(dataset, [250, 50])]
    for _ in range(2):
        assert sorted(number for part in parts for batch in numbers(part) for number in batch) == list(range(FILES))


def test_sampler_is_refused_and_batch_size_is_known():
    with pytest.raises(ValueError, match="takes no sampler"):
        EpochLoader(numbered(PATHS), 4, sampler=range(40))
    assert EpochLoader(numbered(PATHS), 4).batch_size == 4


def test_url_is_read_and_path_in_a_mount_gets_a_hint(cluster, here, there):
    (there / "f").write_bytes(b"1")
    dataset = FileDataset([f"shoal:/{here}/f", str(there / "f")], state=str(cluster.state))
    assert dataset[0] == b"1"
    with pytest.raises(FileNotFoundError, match=f"leave out {cluster.point}"):
        dataset[1]


class Opened(torch.utils.data.Dataset):
    """A dataset as there are many: it opens files by itself."""

    def __init__(self, paths):
        self.paths = paths

    def __len__(self):
        return len(self.paths)

    def __getitem__(self, index):
        return self.paths[index].read_bytes()


@pytest.mark.parametrize("workers", [0, 2])
def test_a_dataset_that_opens_files_of_a_mount(there, data, workers):
    paths = [there / str(number) for number in range(FILES)]
    loader = EpochLoader(MountedDataset(Opened(paths), paths), BATCH, num_workers=workers, collate_fn=list)
    assert sorted(item for batch in loader for item in batch) == sorted(data)


def test_a_plain_data_loader_takes_the_dataset_too(dataset, data):
    assert [item for batch in DataLoader(dataset, BATCH, num_workers=2, collate_fn=list) for item in batch] == data


READER = """
import os, sys
from shoalfs.torch import EpochLoader, FileDataset
dataset = FileDataset([f"{sys.argv[2]}/{n}" for n in range(300)], state=sys.argv[1])
loader = EpochLoader(dataset, 16, num_workers=2, collate_fn=list)
batches = iter(loader)
print(*(item.split(b":")[0].decode() for item in next(batches)))
print(*(worker.pid for worker in loader._iterator._workers), flush=True)
sys.stdin.read()
"""


def test_readers_that_are_killed_hold_up_nobody_for_long(cluster, here, there, dataset):
    dataset[0]  # a client on this machine that lives
    new = NewSessions(cluster)
    arguments = [sys.executable, "-c", READER, str(cluster.state), here]
    with subprocess.Popen(arguments, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as reader:
        leased = reader.stdout.readline().split()
        workers = [int(pid) for pid in reader.stdout.readline().split()]
        assert len(workers) == 2
        for pid in [*workers, reader.pid]:
            os.kill(pid, signal.SIGKILL)
    wait_until(lambda: not any(os.path.exists(f"/proc/{pid}") for pid in workers), "the workers are gone")
    assert len(leased) == BATCH
    for number in leased:
        (there / number).write_bytes(b"new")
    assert not new.lapsed(), "the writes have waited until the sessions expired"


def test_without_torch_the_message_says_what_to_install():
    program = "import sys; sys.modules['torch'] = None; import shoalfs.torch"
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=False)
    assert done.stderr.splitlines()[-1] == "ImportError: torch is not installed: pip install 'shoalfs[torch]'"


@pytest.mark.parametrize("window_bytes", [0, 1 << 22])
def test_frozen_epoch_resumes_only_on_the_same_version(cluster, there, data, window_bytes):
    def loader(name, **options):
        files = shoalfs.open_dataset(name, state=str(cluster.state)).files()
        return EpochLoader(FileDataset(files), BATCH, window_bytes=window_bytes, **options)

    name = freeze(cluster, there)
    whole = loader(name, num_workers=2)
    epoch = [(batch, whole.state_dict()) for batch in whole]
    assert sorted(item for batch, _ in epoch for item in batch) == sorted(data)
    whole.load_state_dict(epoch[4][1])
    assert list(whole) == [batch for batch, _ in epoch[5:]]
    assert next(iter(whole)) != epoch[0][0]
    shares = [item for rank in range(2) for batch in loader(name, rank=rank, ranks=2) for item in batch]
    assert sorted(shares) == sorted(data)
    (there / "0").write_bytes(b"other")
    with pytest.raises(ValueError, match="the state is of version"):
        loader(freeze(cluster, there, "v2")).load_state_dict(epoch[-1][1])


def test_epoch_saved_by_0_3_0_is_finished_in_its_order(cluster, there):
    for number in range(2100):
        (there / f"{number:04}").write_bytes(b"%d" % number)
    files = shoalfs.open_dataset(freeze(cluster, there), state=str(cluster.state)).files()
    loader, fresh = (EpochLoader(FileDataset(files), BATCH, window_bytes=16 << 20) for _ in range(2))
    saved = "2100 paths with hash 1929819895dd3dd3 and shuffle=True, window_bytes=16777216, num_workers=0, "
    saved += f"layout 3d4e93e93cbdfd89 of version {files.version.digest}"
    state, rest = {"epoch": 0, "batch": 5, "files": saved, "seed": 0, "batch_size": BATCH, "ranks": 1}, []
    for count in (3, None):
        with pytest.warns(UserWarning, match="finished in its order"):
            loader.load_state_dict(state)
        rest += islice(loader, count)
        state = loader.state_dict()
    assert zlib.crc32(repr(rest).encode()) == 2118762788, "as that release went on"
    fresh.load_state_dict(state)
    assert (following := list(loader)) == list(fresh)
    assert sorted(int(item) for batch in following for item in batch) == list(range(2100))
