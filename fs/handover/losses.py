"""KeptLosses: the list of lost changes (`fs/base/loss_list.py`) and the fences, recorded for a successor."""

from collections.abc import Collection, Iterable, Mapping

from shoalfs.base.ids import InodeId
from shoalfs.fs.base.loss_list import Loss, LossRecords
from shoalfs.fs.handover.records import Records, Table

Containers = dict[str, tuple[list[str], list[str] | None]]
"""For each fenced pod: the fields of its `FencedPod` (`fs/fuse/job_fence.py`)."""


class KeptLosses(LossRecords):
    def __init__(self, records: Records) -> None:
        self._losses = Table[int, Loss](records, "lost change", int, Loss)
        self._left_out = Table[int, dict[int, int]](records, "losses left out", int, dict[int, int])  # one row
        self.fenced_jobs = Table[int, list[tuple[int, str]]](records, "jobs", int, list[tuple[int, str]])  # one row
        self.fenced_pods = Table[int, Containers](records, "pods", int, Containers)  # one row
        self.incomplete_files = Table[InodeId, list[int]](records, "incomplete", InodeId, list[int])  # and their users

    def take_from(self, dead: KeptLosses) -> None:
        """Continue the list and the fences of the mount that this one replaces: its programs live on."""
        self._losses.put_now(dead._losses.read())
        self._left_out.put_now(dead._left_out.read())
        self.fenced_jobs.put_now(dead.fenced_jobs.read())
        self.fenced_pods.put_now(dead.fenced_pods.read())
        self.incomplete_files.put_now(dead.incomplete_files.read())

    def read(self) -> tuple[Iterable[Loss], Mapping[int, int]]:
        return self._losses.read().values(), self._left_out.read().get(0, {})

    def write(self, changed: Collection[Loss], removed: Collection[Loss], left_out: Mapping[int, int]) -> None:
        self._left_out.put_now({0: dict(left_out)})
        self._losses.put_now({loss.number: loss for loss in changed}, without=[loss.number for loss in removed])
