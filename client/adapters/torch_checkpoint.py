"""PublishingWriter: a storage writer of torch.distributed.checkpoint that stages a checkpoint, and publishes it.

PyTorch calls the coordinator's writer before any rank writes, and after all have written. So this needs no collective
of its own, and works alike in ``save`` and in the thread or process of ``async_save``.
"""

import errno
import os
from typing import Any

from shoalfs.client.adapters.clients import missing
from shoalfs.client.checkpoints import STAGED_PREFIX, check_arguments
from shoalfs.client.paths import Path
from shoalfs.client.publishing import publish, with_checkpoints

try:
    from torch.distributed.checkpoint import FileSystemWriter
except ImportError as error:
    raise missing("torch", "'shoalfs[torch]'") from error


class PublishingWriter(FileSystemWriter):
    """``path``: the checkpoint's final name, in a mount. ``keep``: as in :func:`shoalfs.publish`. ``options``: those of
    FileSystemWriter. Only one save at a time may run in a directory: each removes what earlier ones have staged."""

    def __init__(self, path: Path, *, keep: int | None = None, **options: Any) -> None:
        self._keep = keep
        # Each rank syncs its own files, so that it learns of their errors, and its machine may die before the publish.
        super().__init__(self._aim_at(path), sync_files=True, **options)

    def _aim_at(self, path: Path) -> str:
        """Returns where the checkpoint is staged."""
        self._directory, self._name = os.path.split(os.path.abspath(os.fsdecode(path)))
        check_arguments(self._name, self._keep)
        return os.path.join(self._directory, STAGED_PREFIX + self._name)

    @property
    def checkpoint_id(self) -> str:
        return os.path.join(self._directory, self._name)

    def reset(self, checkpoint_id: Path | None = None) -> None:
        super().reset(self._aim_at(checkpoint_id) if checkpoint_id else None)

    def prepare_local_plan(self, plan: Any) -> Any:
        """Only the coordinator creates the directory."""
        if not getattr(self, "use_collectives", True):
            raise ValueError("without collectives no rank knows when a checkpoint is whole: set use_collectives=True")
        return plan

    def prepare_global_plan(self, plans: list[Any]) -> Any:
        with_checkpoints(self._directory, None, lambda checkpoints: checkpoints.stage(self._name, self._keep))
        return super().prepare_global_plan(plans)

    def write_data(self, plan: Any, planner: Any) -> Any:
        """With ``thread_count`` above 1, PyTorch only prints the errors of its threads."""
        written = super().write_data(plan, planner)
        if len(written.wait()) != len(plan.items):
            raise OSError(errno.EIO, "a thread has failed to write its part: see its error above", self.checkpoint_id)
        return written

    def finish(self, metadata: Any, results: list[list[Any]]) -> None:
        for name in {result.storage_data.relative_path for of_rank in results for result in of_rank}:
            os.stat(os.path.join(self.path, name))  # raises if a rank has written somewhere else
        super().finish(metadata, results)
        publish(self.path, self.checkpoint_id, keep=self._keep)
