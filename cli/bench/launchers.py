"""What the environment of `mpirun` and `srun` says about a run. Pure."""

import re
from collections.abc import Mapping
from typing import Final

_OF_MPI: Final = ("OMPI_COMM_WORLD_SIZE", "PMI_SIZE")
_OF_SRUN: Final = "SLURM_STEP_NUM_TASKS"  # SLURM_NTASKS would not do: a batch script has it, too


def count(environment: Mapping[str, str]) -> int:
    """How many commands were started together. MPI comes first, because srun may have started only its helpers."""
    texts = (environment.get(one, "") for one in (*_OF_MPI, _OF_SRUN))
    return next((int(text) for text in texts if re.fullmatch(r"[1-9][0-9]{0,5}", text)), 1)


def name(environment: Mapping[str, str]) -> str:
    """The same for all these commands, and if possible for no others. The machine of mpirun itself is in no step."""
    is_mpi = any(one in environment for one in _OF_MPI)
    words = (environment.get(one) for one in ("SLURM_JOB_ID", "PMIX_NAMESPACE" if is_mpi else "SLURM_STEP_ID"))
    return re.sub(r"[^0-9A-Za-z]", "-", "-".join(filter(None, words)))[-64:] or "run"
