"""KeptLosses: the list of lost changes (`fs/base/loss_list.py`), recorded for a successor."""

from collections.abc import Collection, Iterable, Mapping

from shoalfs.fs.base.loss_list import Loss, LossRecords
from shoalfs.fs.handover.records import Records, Table


class KeptLosses(LossRecords):
    def __init__(self, records: Records) -> None:
        self._losses = Table[int, Loss](records, "lost change", int, Loss)
        self._left_out = Table[int, dict[int, int]](records, "losses left out", int, dict[int, int])  # one row

    def read(self) -> tuple[Iterable[Loss], Mapping[int, int]]:
        return self._losses.read().values(), self._left_out.read().get(0, {})

    def write(self, changed: Collection[Loss], removed: Collection[Loss], left_out: Mapping[int, int]) -> None:
        self._left_out.put_now({0: dict(left_out)})
        self._losses.put_now({loss.number: loss for loss in changed}, without=[loss.number for loss in removed])
