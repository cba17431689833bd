"""Accelerate, Lightning, the Hugging Face Trainer and torchdata on two ranks: the right samples, or a refusal."""

import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
from contextlib import suppress
from pathlib import Path

import pytest

COUNT, EPOCHS = 48, 3


@pytest.fixture(scope="module")
def ranks(cluster, tmp_path_factory):
    """For each rank and job, its batches or its traceback."""
    directory, output = Path(tempfile.mkdtemp(dir=cluster.point)), tmp_path_factory.mktemp("training")
    for number in range(COUNT):
        (directory / str(number)).write_text(str(number))
    command = [sys.executable, Path(__file__).with_name("training_job.py"), directory, str(COUNT), output]
    env = {**os.environ, "HF_HUB_OFFLINE": "1", "OMP_NUM_THREADS": "1"}
    with subprocess.Popen(command, cwd=output, env=env, start_new_session=True) as job:
        try:
            assert job.wait(400) == 0
        finally:
            with suppress(ProcessLookupError):
                os.killpg(job.pid, signal.SIGKILL)
    shutil.rmtree(directory)
    return [json.loads((output / f"{rank}.json").read_text()) for rank in range(2)]


@pytest.mark.parametrize(
    "job",
    [
        "accelerate_plain",
        "accelerate_unprepared",
        "lightning_resumed",
        "lightning_reloaded",
        "trainer_resumed",
        "trainer_own_loader",
        "stateful_resumed",
    ],
)
@pytest.mark.release
def test_each_sample_comes_once_in_a_new_order(ranks, job):
    for rank in ranks:
        assert isinstance(rank[job], list), rank[job]
    samples = [number for step in zip(*(rank[job] for rank in ranks), strict=True) for part in step for number in part]
    epochs = [tuple(samples[start : start + COUNT]) for start in range(0, len(samples), COUNT)]
    assert [sorted(epoch) for epoch in epochs] == [list(range(COUNT))] * EPOCHS
    assert len(set(epochs)) == EPOCHS


@pytest.mark.parametrize("job", ["accelerate_prepared", "trainer_own_loader_resumed"])
@pytest.mark.release
def test_loader_built_from_an_epoch_loader_is_refused(ranks, job):
    for rank in ranks:
        assert "TypeError: another loader was built from an EpochLoader" in rank[job]
