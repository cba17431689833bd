"""FileRun: consecutive steps that create or remove ordinary files, applied together as a **run**. Pure.

A run reads each table with one call, checks all its steps, and only then writes their rows, with one call.

**The rows and replies are exactly those of CREATE and UNLINK.** So nodes may divide the same steps into different runs,
as those of different releases do. A run refuses nothing: it leaves to these operations every step that would fail, that
crosses a limit of a quota, or that involves set-id bits, a further name, or a chunk with a further extent.
"""

from collections.abc import Sequence
from typing import Final

from shoalfs.mds import messages as m
from shoalfs.mds.messages.packed_files import NewFiles
from shoalfs.mds.ops.namespace.create_run import create_packed, create_single
from shoalfs.mds.ops.namespace.run_sums import Progress, RunSums
from shoalfs.mds.ops.namespace.unlink_run import unlink_run
from shoalfs.mds.store.context import Context
from shoalfs.mds.store.write_batch import WriteBatch

_CREATE: Final = int(m.Op.CREATE)
IN_RUNS: Final = (_CREATE, int(m.Op.UNLINK))


class FileRun:
    """The runs of one command. ``save`` must be called before anything else uses the transaction."""

    def __init__(self, txn: WriteBatch, context: Context, progress: Progress) -> None:
        self._sums = RunSums(txn, context, progress)
        self._steps_max = m.STEPS_TOGETHER_MAX
        self.save, self.time_of = self._sums.save, self._sums.time_of

    def apply(self, steps: Sequence[m.Step], at: int) -> int:
        """Apply the CREATE or UNLINK at this position, and some that follow. Returns how many; 0: its operation has to
        decide.

        A run that fails is halved, and the one after a success may be twice as long. So the work stays linear however
        many steps are unusual.
        """
        while True:
            op, end, end_max = steps[at].op, at + 1, min(at + self._steps_max, len(steps))
            while end < end_max and steps[end].op == op:
                end += 1
            same, count = steps[at:end], end - at
            if (create_single if op == _CREATE else unlink_run)(self._sums, same):
                self._steps_max = max(self._steps_max, 2 * count)
                return count
            self.save()  # the margins may no longer be valid
            self._steps_max = count // 2 or 1
            if count == 1:
                return 0

    def apply_packed(self, files: NewFiles) -> bool:
        """Create all of the files, or none."""
        if not (is_applied := create_packed(self._sums, files)):
            self.save()  # as above
        return is_applied
