"""The sysctls with which Linux ends a long wait for a mount (docs/reference/timeouts.md)."""

from pathlib import Path
from typing import Final, NamedTuple

from shoalfs.base.limits import FUSE_TIMEOUT_S_MAX

_TIMEOUT_S_MIN: Final = 15  # FUSE_TIMEOUT_TIMER_FREQ: the kernel raises a lower one to this
_MARGIN_S: Final = 30.0


class WaitSettings(NamedTuple):
    """The kernel's limits on waits. 0 means off, or unknown to this kernel."""

    default_request_s: int = 0
    max_request_s: int = 0
    hung_task_panic: int = 0
    hung_task_s: int = 0

    @property
    def abort_s(self) -> int:
        """The kernel aborts the connection when a request is older. Against a default, a mount can ask for the longest
        timeout, but not for none."""
        if self.max_request_s:
            return max(self.max_request_s, _TIMEOUT_S_MIN)
        return FUSE_TIMEOUT_S_MAX if self.default_request_s else 0

    @property
    def answer_s(self) -> float:
        """A mount fails a call after this time, so that the kernel does not end all others."""
        return max(self.abort_s / 2, self.abort_s - _MARGIN_S)


def read(root: str = "/proc/sys") -> WaitSettings:
    def value(name: str) -> int:
        try:
            return int(Path(root, name).read_text(encoding="ascii"))
        except OSError, ValueError:  # an older kernel, or a container that hides it
            return 0

    return WaitSettings(
        value("fs/fuse/default_request_timeout"),
        value("fs/fuse/max_request_timeout"),
        value("kernel/hung_task_panic"),
        value("kernel/hung_task_timeout_secs"),
    )
