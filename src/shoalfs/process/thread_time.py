"""How busy the calling thread is."""

import time


def busy_s() -> float:
    """For how long it has run, or waited for a processor or for its cgroup's quota. A kernel without the scheduler's
    statistics reports only the first."""
    try:
        with open("/proc/thread-self/schedstat", "rb", buffering=0) as file:
            return time.thread_time() + int(file.read().split()[1]) / 1e9
    except OSError:
        return time.thread_time()
