"""What the environment of `torchrun`, `mpirun` and `srun` says about a run. Pure."""

import re
from collections.abc import Mapping
from typing import Final

_OF_TORCHRUN: Final = "TORCHELASTIC_RUN_ID"  # WORLD_SIZE would not do: scripts and Kubernetes set it, too
_OF_MPI: Final = ("OMPI_COMM_WORLD_SIZE", "PMI_SIZE")
_OF_SRUN: Final = "SLURM_STEP_NUM_TASKS"  # SLURM_NTASKS would not do: a batch script has it, too


def count(environment: Mapping[str, str], *, has_terminal: bool = False) -> int:
    """How many commands were started together. srun comes last, because it may have started only the other launchers.

    Of the tasks of `srun --pty bash` only one shell remains. A further srun in that shell passes its variables on, but
    not its controlling terminal."""
    names = [*["WORLD_SIZE"] * (_OF_TORCHRUN in environment), *_OF_MPI, _OF_SRUN]
    if has_terminal and "SLURM_PTY_PORT" in environment:
        names.remove(_OF_SRUN)
        if "MPI_LOCALNRANKS" not in environment:  # of MPICH's mpirun
            names.remove("PMI_SIZE")
    texts = (environment.get(one, "") for one in names)
    return next((int(text) for text in texts if re.fullmatch(r"[1-9][0-9]{0,5}", text)), 1)


def name(environment: Mapping[str, str]) -> str:
    """The same for all these commands, and if possible for no others. The machine of mpirun itself is in no step, and
    each torchrun may be in a job of its own."""
    is_mpi = any(one in environment for one in _OF_MPI)
    names: tuple[str, ...] = ("SLURM_JOB_ID", "PMIX_NAMESPACE" if is_mpi else "SLURM_STEP_ID")
    if _OF_TORCHRUN in environment:
        names = (_OF_TORCHRUN, "MASTER_PORT")
    return re.sub(r"[^0-9A-Za-z]", "-", "-".join(filter(None, map(environment.get, names))))[-64:] or "run"
