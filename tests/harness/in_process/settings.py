"""The settings of mounts that run inside a test."""

from typing import Any

from shoalfs.fs.base.settings import MountSettings
from shoalfs.process.config import MountTable


def settings_of(
    *,
    ordered_names: bool = False,
    ordered_close: bool = False,
    durable_close: bool = False,
    notes_reads: bool | None = None,
    **others: Any,
) -> MountSettings:
    """``notes_reads`` None: access times are not tracked, so their timers do not run. ``others``: further fields."""
    table = MountTable(
        names="ordered" if ordered_names else "durable",
        close="durable" if durable_close else "ordered" if ordered_close else "commit",
        no_atime=not notes_reads,
    )
    return MountSettings(table, tracks_access_times=notes_reads is not None, **others)
