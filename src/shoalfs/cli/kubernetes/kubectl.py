"""Runs kubectl with the user's own configuration, and reads the fields of its objects that the commands need."""

import subprocess
from typing import Final

import msgspec

from shoalfs.base.errors import ShoalError, UserError

_CALL_S: Final = 300.0


class _Fields(msgspec.Struct, frozen=True, rename="camel"):
    pass


class Reference(_Fields, frozen=True):
    name: str = ""
    namespace: str = ""


class _Source(_Fields, frozen=True):
    persistent_volume_name: str = ""


class _Spec(_Fields, frozen=True):
    node_name: str = ""
    attacher: str = ""
    source: _Source = _Source()
    claim_ref: Reference | None = None


class _Status(_Fields, frozen=True):
    observed_generation: int = 0
    desired_number_scheduled: int = 0
    container_statuses: tuple[_Container, ...] = ()


class _Container(_Fields, frozen=True):
    started: bool = False


class Object(_Fields, frozen=True):
    """An object of any kind. Fields that its kind lacks are empty."""

    metadata: Reference
    spec: _Spec = _Spec()
    status: _Status = _Status()
    subjects: tuple[Reference, ...] = ()
    provisioner: str = ""


class _List(_Fields, frozen=True):
    items: list[Object]


def run(*arguments: str, stdin: str = "") -> str:
    """Run kubectl, and return its output. Raises UserError if it is not installed, ShoalError if it fails."""
    command, shown = ["kubectl", *arguments], " ".join(("kubectl", *arguments)).partition(" -- ")[0]
    try:
        done = subprocess.run(
            command, input=stdin, capture_output=True, text=True, errors="replace", check=False, timeout=_CALL_S
        )
    except FileNotFoundError:
        raise UserError("kubectl: not found: install it, with an administrator's access to Kubernetes") from None
    except subprocess.TimeoutExpired:
        raise ShoalError(f"{shown}: not done after {_CALL_S:g} s: see `kubectl get nodes`, then repeat") from None
    if done.returncode:
        stderr = [line for line in done.stderr.splitlines() if not line.startswith("command terminated with")]
        raise ShoalError(f"{shown}: {stderr[-1].removeprefix('shoal: ') if stderr else f'status {done.returncode}'}")
    return done.stdout


def get(kind: str, *options: str) -> list[Object]:
    """Return the objects of a kind. Raises as :func:`run`."""
    try:
        return msgspec.json.decode(run("get", kind, *options, "--output=json"), type=_List).items
    except msgspec.DecodeError as error:
        raise ShoalError(f"kubectl get {kind}: unexpected output ({error}): see `kubectl version`") from error


def named(kind: str, name: str, *options: str) -> Object | None:
    """Return the object with this name, if there is one. Raises as :func:`run`."""
    return next(iter(get(kind, f"--field-selector=metadata.name={name}", *options)), None)


def namespace_of(driver: str) -> str:
    """Where the manifest has installed the driver of this name. Raises as :func:`run`, and UserError if it has not."""
    binding = named("clusterrolebindings", driver)
    if binding is None or [subject.name for subject in binding.subjects] != ["controller"]:
        raise UserError(f"the driver {driver} is not installed: see `kubectl get csidrivers`, and give its --name")
    return binding.subjects[0].namespace
