"""What `shoal cluster upgrade` asks the leader, and how it shows the answer."""

from collections import Counter
from collections.abc import Mapping
from functools import partial
from typing import Any, Final

from msgspec.structs import replace

from shoalfs.base.errors import NotAllowed, UserError
from shoalfs.base.filesystems import FIRST
from shoalfs.base.method import Nothing
from shoalfs.cli.filesystems.disks import naming
from shoalfs.cli.output import print_line, print_table
from shoalfs.cli.readable import cell
from shoalfs.host.connection import ClusterChoice, Operator, call
from shoalfs.mds.messages.upgrades import FINISH_UPGRADE, GET_VERSIONS, Versions

_OBSTACLES_SHOWN_MAX: Final = 20


async def ask(operator: Operator, *, finish: bool) -> Versions:
    """Fetch the cluster's versions, after finishing the upgrade if ``finish``.

    Raises UserError if the leader refuses, ShoalError.
    """
    try:
        return (await operator.leader.call(FINISH_UPGRADE if finish else GET_VERSIONS, Nothing())).body
    except NotAllowed as error:
        raise UserError(str(error)) from error


def of_all(cluster: ClusterChoice, *, finish: bool) -> Versions:
    """As :func:`ask`, for all filesystems together. None is finished while one has an obstacle. Raises the same."""
    reaches = [first := cluster.first(), *cluster.further(first)]

    def ask_each(*, finish: bool) -> Versions:
        found = {}
        for reach in reversed(reaches):  # the first comes last: it allows new filesystems, which have the new version
            with naming(reach.filesystem):
                found[reach.filesystem] = call(reach, partial(ask, finish=finish))
        return combined(dict(reversed(found.items())))

    if finish and len(reaches) > 1 and (obstacles := ask_each(finish=False).obstacles):
        raise UserError(f"{obstacles[0]}: see `shoal cluster upgrade status`")
    return ask_each(finish=finish)


def combined(found: Mapping[str, Versions]) -> Versions:
    """The versions of several filesystems as those of one, by their names. That of the first is empty."""
    if len(found) == 1:
        return next(iter(found.values()))
    processes = tuple(
        replace(one, name=f"{one.name} of {name or FIRST}") for name, own in found.items() for one in own.processes
    )
    features = max((own.features for own in found.values()), key=len)
    return Versions(min(own.cluster_version for own in found.values()), features, processes)


def as_json(found: Versions) -> dict[str, Any]:
    """The state of an upgrade, as JSON. Keys are only ever added."""
    state = "finished" if found.newest == found.cluster_version else "mixed" if found.obstacles else "ready"
    return {
        "state": state,
        "cluster_version": found.cluster_version,
        "newest_version": found.newest,
        "features": [
            {"name": one.name, "version": one.version, "is_on": one.is_in(found.cluster_version)}
            for one in found.features
        ],
        "processes": [
            {"role": one.role, "name": one.name, "release": one.release or None, "version": one.version}
            for one in found.processes
        ],
        "obstacles": found.obstacles,
    }


def show(status: Mapping[str, Any]) -> None:
    """Print what :func:`as_json` returns. Processes are counted: a cluster may have thousands."""
    version, newest = status["cluster_version"], status["newest_version"]
    print_line(
        {
            "finished": f"the cluster has version {version}, and no server has a newer one",
            "mixed": f"the cluster has version {version}, some servers have {newest}; they can still be downgraded",
            "ready": f"the cluster has version {version}, all processes have {newest}: "
            "run `shoal cluster upgrade finish`",
        }[status["state"]]
    )
    print_line()
    kinds = Counter((one["role"], one["release"], one["version"]) for one in status["processes"])
    print_table(
        ("role", "processes", "release", "version"),
        [
            (role, count, cell("release", release), number or "not connected")
            for (role, release, number), count in kinds.items()
        ],
    )
    lines = [f"feature {one['name']}: {'on' if one['is_on'] else 'off'}" for one in status["features"]]
    lines += status["obstacles"][:_OBSTACLES_SHOWN_MAX]
    if more := status["obstacles"][_OBSTACLES_SHOWN_MAX:]:
        lines.append(f"{len(more)} more: shoal cluster upgrade status -o json")
    for line in ["", *lines] if lines else ():
        print_line(line)
