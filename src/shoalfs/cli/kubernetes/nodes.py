"""`shoal csi add-nodes`: lets the nodes of Kubernetes join the cluster, each in its mounter's container.

A node that has joined is left as it is: its grants are the attachments of running pods.
"""

import time
from typing import Final

import trio

from shoalfs.base.errors import ShoalError, UserError
from shoalfs.cli.cluster import operating
from shoalfs.cli.cluster.installation import Installation
from shoalfs.cli.kubernetes import kubectl
from shoalfs.host.connection import Operator, call, locate
from shoalfs.mds.client import grants
from shoalfs.mds.messages import CLIENT
from shoalfs.mds.messages.roster import check_name
from shoalfs.process.progress import say

_PREFIX: Final = "csi-"  # as in --node-id of the manifest
_TOKEN_LIFE_S: Final = 600
_POLL_S: Final = 1.0
_LIST_CLUSTERS: Final = ("find", "/etc/shoalfs", "-maxdepth", "1", "-name", "*.toml")


def add_nodes(local: Installation, driver: str, wait_s: float) -> None:
    """A node that fails does not stop the others. Raises UserError, and ShoalError if any has not joined."""
    members = {machine.name for machine in trio.run(operating.roster_and_status, local)[0].members.values()}
    namespace = kubectl.namespace_of(driver)
    pods, wanted = _mounters(namespace, wait_s)
    joined = added = 0
    for pod in pods:
        name = _PREFIX + pod.spec.node_name
        try:
            added += _add(local, pod, name, is_member=name in members)
            joined += 1
        except (ShoalError, UserError) as error:
            say(f"{pod.spec.node_name or pod.metadata.name}: {error}")
    if joined < wanted:
        raise ShoalError(
            f"{wanted - joined} of {wanted} nodes have not joined: see `kubectl -n {namespace} get pods -o wide`, "
            "then repeat the command"
        )
    say(f"all {wanted} nodes have joined, {added} of them now")


def _mounters(namespace: str, wait_s: float) -> tuple[list[kubectl.Object], int]:
    """The mounters' pods and how many there should be, once all run or ``wait_s`` is over."""
    deadline = time.monotonic() + wait_s
    while True:
        daemon_set = kubectl.named("daemonsets", "mounter", f"--namespace={namespace}")
        if daemon_set is None:
            raise UserError(f"namespace {namespace} has no DaemonSet mounter: apply `shoal csi manifest` again")
        pods = kubectl.get("pods", f"--namespace={namespace}", "--selector=app.kubernetes.io/component=mounter")
        wanted = max(len(pods), daemon_set.status.desired_number_scheduled)
        if 0 < wanted == sum(map(_is_running, pods)) and daemon_set.status.observed_generation:
            return pods, wanted
        if time.monotonic() >= deadline:
            if not wanted:
                raise ShoalError(f"no node has a mounter: see `kubectl -n {namespace} describe daemonset mounter`")
            return pods, wanted
        time.sleep(_POLL_S)


def _is_running(pod: kubectl.Object) -> bool:
    return any(container.started for container in pod.status.container_statuses)


def _add(local: Installation, pod: kubectl.Object, name: str, *, is_member: bool) -> bool:
    """Whether it has joined now, and not earlier. Raises UserError, ShoalError."""
    try:
        check_name(name)
    except ValueError as error:
        raise UserError(f"{error}: give the node a shorter name") from error
    if not _is_running(pod):
        raise ShoalError(f"its pod {pod.metadata.name} does not run")
    inside = ("exec", "--stdin", f"--namespace={pod.metadata.namespace}", pod.metadata.name, "--")
    has_keys = bool(kubectl.run(*inside, *_LIST_CLUSTERS).strip())
    leave = f"`kubectl {' '.join(inside)} shoal cluster leave --force`"
    if is_member and not has_keys:
        raise UserError(
            f"{name} has joined, but the node lacks its keys, as after a reinstallation: run "
            f"`shoal cluster remove {name}`, then repeat the command"
        )
    if has_keys and not is_member:
        raise UserError(f"it has keys, but {name} is no member of this cluster: drain the node, and run {leave}")
    if is_member:
        return False

    async def restrict(operator: Operator) -> None:
        """Give the node an empty record of grants, unless it has one.

        Without a record of grants a client reaches all files. A reinstalled node keeps its attachments.
        """
        if await grants.grants_of(operator.leader, name) is None:
            await grants.revoke(operator.leader, name)

    call(locate(None, local.config, None), restrict)
    (token,) = trio.run(operating.create_tokens, local, CLIENT, _TOKEN_LIFE_S, 1, name)
    kubectl.run(*inside, "shoal", "cluster", "join", "-", "--name", name, stdin=f"{token}\n")
    say(f"{name} has joined")
    return True
