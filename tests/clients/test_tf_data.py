"""The tf.data source."""

import importlib.util
import json
import os
import platform
import random
import subprocess
import sys
from collections import Counter
from pathlib import Path

import pytest

import shoalfs
from harness.frozen import freeze


@pytest.fixture(scope="module")
def file_dataset():
    if importlib.util.find_spec("tensorflow") is None:
        is_offered = platform.machine() == "x86_64" and sys.version_info < (3, 15)
        (pytest.fail if is_offered and os.environ.get("CI") else pytest.skip)("NOT TESTED: tensorflow is not installed")
    from shoalfs.tensorflow import file_dataset

    return file_dataset


@pytest.fixture
def data(here, there):
    data = {f"{here}/{n}": random.Random(n).randbytes(n * 50) for n in range(100)}
    for path, content in data.items():
        (there / path.rsplit("/")[-1]).write_bytes(content)
    return data


def epoch_of(source):
    return [(path.decode(), content) for path, content in source.as_numpy_iterator()]


def test_all_files_come_in_another_order_each_epoch(cluster, file_dataset, data):
    source = file_dataset(list(data), reshuffle=True, read_together=16, state=str(cluster.state))
    epochs = [epoch_of(source) for _ in range(2)]
    for epoch in epochs:
        assert len(epoch) == len(data) == len(source)
        assert dict(epoch) == data
    assert epochs[0] != epochs[1]
    assert epoch_of(file_dataset(list(data), epoch=1, state=str(cluster.state)).skip(30)) == epochs[1][30:]


def test_ranks_cover_all_files_after_one_has_looked(cluster, file_dataset, data):
    options = {"ranks": 2, "reshuffle": True, "state": str(cluster.state)}
    ranks = [file_dataset(list(data), rank=rank, **options) for rank in range(2)]
    next(iter(ranks[0]))
    epochs = [[epoch_of(part) for part in ranks] for _ in range(2)]
    for first, second in epochs:
        assert Counter(first + second) == Counter(data.items())
    assert all(earlier != later for earlier, later in zip(*epochs, strict=True))


def test_take_and_skip_divide_the_files_in_every_epoch(cluster, file_dataset, data):
    source = file_dataset(list(data), state=str(cluster.state)).map(lambda path, content: (path, content))
    validation, training = source.take(10), source.skip(10)
    with pytest.warns(UserWarning, match="pass reshuffle=True"):
        epochs = [epoch_of(validation) + epoch_of(training) for _ in range(2)]
    assert Counter(epochs[0]) == Counter(data.items())
    assert epochs[0] == epochs[1] != list(data.items())


def test_ranks_without_a_rank_are_refused(file_dataset):
    with pytest.raises(ValueError, match="ranks=2 without rank"):
        file_dataset(["/one", "/two"], ranks=2)


@pytest.mark.release
@pytest.mark.usefixtures("file_dataset")
def test_strategies_give_each_file_once(cluster, here, data, tmp_path):
    offline = ["unshare", "--net", "sh", "-c", 'ip link set lo up && exec "$@"', "-"]
    job = [sys.executable, Path(__file__).with_name("strategy_job.py"), cluster.state, here, str(len(data)), tmp_path]
    subprocess.run([*offline, *job], check=True, timeout=400)
    first, second, alone = (json.loads((tmp_path / f"{name}.json").read_text()) for name in ("0", "1", "alone"))
    for worker in (first, second):
        assert "shard" in worker.pop("reshuffled without ranks")
    assert len(first) == 4
    for way, epochs in first.items():
        for own, others in zip(epochs, second[way], strict=True):
            assert sorted(own + others) == sorted(data), way
    assert [sorted(epoch) for epoch in alone] == [sorted(data)] * 2


def test_epoch_goes_on_after_a_missing_file(cluster, file_dataset, data, here):
    source = file_dataset([f"{here}/none", *data], shuffle=False, read_together=16, state=str(cluster.state))
    with pytest.raises(Exception, match=f"cannot read {here}/none: No such file"):
        epoch_of(source)
    assert epoch_of(source.ignore_errors()) == list(data.items())


EXITS_DURING_A_READ = """
import threading, time
from shoalfs.adapters import tf_files

class SlowClient:
    calls = 0
    is_reading = threading.Event()

    def read_many(self, paths):
        self.calls += 1
        if self.calls == 2:
            self.is_reading.set()
            time.sleep(2)
        return [b"x"] * len(paths)

    def prefetch(self, paths):
        return 0

tf_files.shared_client = lambda *arguments, **options: SlowClient()
source = tf_files.file_dataset([f"/{n}" for n in range(100)], read_together=4)
batches = iter(source.map(lambda path, data: data).batch(4).prefetch(8))
next(batches)
assert SlowClient.is_reading.wait(10)
print("ends", flush=True)
"""


@pytest.mark.release
@pytest.mark.usefixtures("file_dataset")
def test_process_exits_while_tensorflow_reads_ahead():
    with subprocess.Popen([sys.executable, "-c", EXITS_DURING_A_READ], stdout=subprocess.PIPE) as process:
        try:
            assert process.stdout.readline() == b"ends\n"
            assert process.wait(60) == 0
        finally:
            process.kill()


def test_without_tensorflow_the_message_says_what_to_install():
    program = "import sys; sys.modules['tensorflow'] = None; import shoalfs.tensorflow"
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=False)
    assert done.stderr.splitlines()[-1] == "ImportError: tensorflow is not installed: pip install tensorflow-cpu"


def test_ranks_read_each_file_of_a_frozen_version(file_dataset, cluster, there, data):
    files = shoalfs.open_dataset(freeze(cluster, there), state=str(cluster.state)).files()
    for window_bytes in (0, 1 << 22):
        ranks = [file_dataset(files, rank=rank, ranks=2, read_together=8, window_bytes=window_bytes) for rank in (0, 1)]
        assert sorted(epoch_of(ranks[0]) + epoch_of(ranks[1])) == sorted(
            (os.path.basename(p), d) for p, d in data.items()
        )
