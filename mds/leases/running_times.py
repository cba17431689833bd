"""The times of a shared directory, while mounts answer a stat of it themselves. Pure.

Such a mount does not hear of changes. So its times **run**: each stat shows the present, which is later than all that
was shown before. The leader shows the same. Before the directory is leased again, DATE_DIRECTORY moves the stored ctime
past all of these. The mtime returns to that of the last change, because programs order directories by it.
"""

from dataclasses import dataclass

from msgspec.structs import replace

from shoalfs.mds.messages import Inode


@dataclass(slots=True)
class RunningTimes:
    may_run: bool = False  # a name has changed, and no program has set the mtime since
    are_ahead: bool = False  # of the store
    are_stopping: bool = False  # DATE_DIRECTORY is on its way, so they must stay before the present
    shown_ns: int = 0

    def shown(self, directory: Inode, now_ns: int) -> Inode:
        if not self.are_ahead:
            return directory
        self.shown_ns = max(self.shown_ns + 1, directory.ctime_ns, 0 if self.are_stopping else now_ns)
        return replace(directory, mtime_ns=self.shown_ns, ctime_ns=self.shown_ns)

    def stop(self, now_ns: int) -> None:
        """Record that no mount lets the times run any more, and that none has shown a time after ``now_ns``."""
        self.are_stopping, self.shown_ns = True, max(self.shown_ns, now_ns)

    def stored(self) -> None:
        """The stored times count from now on."""
        self.may_run = self.are_ahead = self.are_stopping = False
