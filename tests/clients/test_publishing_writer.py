"""PublishingWriter when saves overlap, and with the options of PyTorch that change its calls."""

import os
from contextlib import suppress

import pytest
import torch
import torch.distributed.checkpoint as dcp

import shoalfs
from shoalfs.adapters import torch_checkpoint
from shoalfs.torch_checkpoint import PublishingWriter

pytestmark = pytest.mark.filterwarnings("ignore:torch.distributed is", "ignore:TypedStorage")


def save(value, writer, **options):
    dcp.save({"weights": torch.full((1000,), value)}, storage_writer=writer, **options)


def load(run):
    state = {"weights": torch.full((1000,), 0)}
    dcp.load(state, checkpoint_id=shoalfs.latest_checkpoint(run))
    return state["weights"].unique().item()


class DyingWriter(PublishingWriter):
    def write_data(self, plan, planner):
        super().write_data(plan, planner)
        os.truncate(self.path / "__0_0.distcp", 100)
        raise InterruptedError


@pytest.mark.parametrize("before", ["write_data", "finish", "publish_own"])
@pytest.mark.parametrize("other", [DyingWriter, PublishingWriter])
def test_overlapping_saves_leave_the_one_that_succeeded(there, monkeypatch, before, other):
    save(1, PublishingWriter(there / "1"))
    writer, succeeded = PublishingWriter(there / "2", keep=1), []
    owner = torch_checkpoint if before == "publish_own" else writer

    def attempt(value, writer):
        with suppress(dcp.CheckpointException):
            save(value, writer)
            succeeded.append(value)

    def overlapped(*arguments, **options):
        monkeypatch.undo()
        attempt(3, other(there / "2", keep=1))
        return getattr(owner, before)(*arguments, **options)

    monkeypatch.setattr(owner, before, overlapped)
    attempt(2, writer)
    assert [load(there)] == (succeeded or [1])
    assert other is DyingWriter or succeeded == [3]
    save(4, PublishingWriter(there / "4", keep=1))
    assert sorted(os.listdir(there)) == [".publish-lock", "4", "latest"]


def test_writer_is_reusable_with_cached_plans(there):
    writer = PublishingWriter(there / "0", keep=1, thread_count=2)
    for step in (1, 2, 3):
        save(step, writer, checkpoint_id=there / str(step), planner=dcp.DefaultSavePlanner(enable_plan_caching=True))
        assert load(there) == step
        assert sorted(os.listdir(there)) == [".publish-lock", str(step), "latest"]
