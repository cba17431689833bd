"""PublishingWriter: a storage writer of torch.distributed.checkpoint that stages a checkpoint, and publishes it.

PyTorch calls the coordinator's writer before any rank writes, and after all have written. So this needs no collective
of its own, and works alike in ``save`` and in the thread or process of ``async_save``.

Each rank writes into a new directory with a random name, which it reports with its results. The coordinator collects
exactly those files, so saves that overlap never share one. A common name could only reach the ranks in their plans,
and a planner with ``enable_plan_caching`` replaces those by the plans of an earlier save.
"""

import errno
import os
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from shoalfs.adapters.clients import missing
from shoalfs.client.checkpoints import check_arguments, staging_name
from shoalfs.client.paths import Path
from shoalfs.client.publishing import publish_own, with_checkpoints

try:
    from torch.distributed.checkpoint import FileSystemWriter
except ImportError as error:
    raise missing("torch", "'shoalfs[torch]'") from error


class PublishingWriter(FileSystemWriter):
    """A storage writer of torch.distributed.checkpoint whose checkpoint gets its name only when it is whole.

    ``path`` is the checkpoint's final name, in a mount. ``keep`` is as in :func:`shoalfs.publish`, and ``options`` are
    those of FileSystemWriter. Each save removes what others have staged in its directory: if two overlap, the earlier
    fails.

    >>> import torch.distributed.checkpoint
    >>> from shoalfs.torch_checkpoint import PublishingWriter
    >>> writer = PublishingWriter("/mnt/shoal/run/step-100", keep=3)
    >>> _ = torch.distributed.checkpoint.save({"weights": torch.ones(2)}, storage_writer=writer)
    >>> state = {"weights": torch.zeros(2)}
    >>> torch.distributed.checkpoint.load(state, checkpoint_id=shoalfs.latest_checkpoint("/mnt/shoal/run"))
    >>> state
    {'weights': tensor([1., 1.])}
    """

    def __init__(self, path: Path, *, keep: int | None = None, **options: Any) -> None:
        self._keep = keep
        # Each rank syncs its own files, so that it learns of their errors, and its machine may die before the publish.
        super().__init__(self._aim_at(path), sync_files=True, **options)

    def _aim_at(self, path: Path) -> str:
        """Set the checkpoint's final name.

        Returns a path for the base class, which :meth:`_staging` replaces before anything is written.
        """
        self._directory, self._name = os.path.split(os.path.abspath(os.fsdecode(path)))
        check_arguments(self._name, self._keep)
        return os.path.join(self._directory, staging_name())

    @property
    def checkpoint_id(self) -> str:
        return os.path.join(self._directory, self._name)

    def reset(self, checkpoint_id: Path | None = None) -> None:
        super().reset(self._aim_at(checkpoint_id) if checkpoint_id else None)

    def prepare_local_plan(self, plan: Any) -> Any:
        """Unlike the base class, it creates no directory."""
        if not getattr(self, "use_collectives", True):
            raise ValueError("without collectives no rank knows when a checkpoint is whole: set use_collectives=True")
        return plan

    def prepare_global_plan(self, plans: list[Any]) -> Any:
        with_checkpoints(self._directory, None, lambda checkpoints: checkpoints.begin_save(self._name, self._keep))
        return super().prepare_global_plan(plans)

    def write_data(self, plan: Any, planner: Any) -> Any:
        """Write this rank's part, and check that it is whole: PyTorch only prints the errors of its own threads."""
        with self._staging() as staged:
            written = super().write_data(plan, planner)
            if len(results := written.wait()) != len(plan.items):
                text = "a thread has failed to write its part: see its error above"
                raise OSError(errno.EIO, text, self.checkpoint_id)
            for place in (result.storage_data for result in results):
                place.relative_path = os.path.join(os.path.basename(staged), place.relative_path)
            if not results:
                shutil.rmtree(staged)
        return written

    def finish(self, metadata: Any, results: list[list[Any]]) -> None:
        places = [result.storage_data for of_rank in results for result in of_rank]
        paths = {os.path.join(self._directory, place.relative_path) for place in places}
        for place in places:
            place.relative_path = os.path.basename(place.relative_path)
        with self._staging() as staged:
            own = os.stat(staged)
            for path in paths:
                os.rename(path, os.path.join(staged, os.path.basename(path)))
            for directory in set(map(os.path.dirname, paths)):
                shutil.rmtree(directory)  # threads without work leave empty files
            super().finish(metadata, results)
            publish_own(staged, self.checkpoint_id, own, keep=self._keep)

    @contextmanager
    def _staging(self) -> Iterator[str]:
        """Create a new directory, into which the base class writes from now on."""
        staged = os.path.join(self._directory, staging_name())
        self.path = self.fs.init_path(staged)
        try:
            os.mkdir(staged)
            yield staged
        except FileNotFoundError as error:
            text = "staged files are missing: run one save at a time in a directory, and mount it on all ranks"
            raise OSError(errno.ENOENT, text, self.checkpoint_id) from error
