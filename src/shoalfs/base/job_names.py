"""The names under which load is counted and limited, such as slurm:4711. Pure."""

import re
from functools import lru_cache
from typing import Final

OTHERS: Final = "others"  # all that exceed a bound on the number of jobs
NAME: Final = re.compile(r"(slurm|pod|user|s3|client):[A-Za-z0-9._-]{1,64}")
ALL_OF_USER: Final = re.compile(r"all:(0|[1-9][0-9]{0,9})")  # only of limits

# Slurm has /slurm[_NODE]/uid_N/job_N in version 1, and [NODE_]slurmstepd.scope/job_N in version 2. From 26.05 on it
# names that directory by the job's SLUID.
_SLURM: Final = re.compile(rb"(?:/uid_\d+|slurmstepd\.scope)/(?:job_(\d{1,10})|(s[0-9A-Z]{13}))(?:/|$)", re.MULTILINE)
# The kubelet has podUID, or with systemd kubepods-CLASS-podUID.slice with underscores. A static pod's has no dashes.
# From a container, such as the mounter's, the levels above are only "..".
_POD: Final = re.compile(rb"[/-]pod([0-9a-f][0-9a-f_-]{31,35})(?:\.slice|/|$)", re.MULTILINE)


@lru_cache(maxsize=1_024)
def job_of(cgroup: bytes, uid: int) -> str:
    """Return the name of a process's job, given the text of its /proc/PID/cgroup.

    Slurm comes first, because it may run in pods.
    """
    if found := _SLURM.search(cgroup):
        return f"slurm:{(found[1] or found[2]).decode()}"
    if found := _POD.search(cgroup):
        return f"pod:{found[1].decode().replace('_', '-')}"
    return f"user:{uid}"


@lru_cache(maxsize=1_024)
def container_of(cgroup: bytes) -> str:
    """The name of the cgroup directly below that of the pod, which is new at each start of a container. Empty: there is
    none, or the job is no pod."""
    if _SLURM.search(cgroup) or not (found := _POD.search(cgroup)):
        return ""
    below = cgroup[found.end() :].partition(b"\n")[0].lstrip(b"/:")
    return below.partition(b"/")[0].decode(errors="replace")


def all_of_user(uid: int) -> str:
    """The name for all jobs of one user."""
    return f"all:{uid}"


def client_of(session_name: str) -> str:
    """The name for all mounts and other clients of one machine. That of a session is HOST:PID:PLACE."""
    return f"client:{session_name.partition(':')[0]}"
