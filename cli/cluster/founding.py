"""`shoal cluster init`: makes the authority and the first metadata node, new or from the cluster of `shoal up`.

All checks come before the first change. Until the configuration is written, a repetition makes new keys; afterwards it
only starts what does not run.
"""

import os
import secrets
import time
from typing import Any

import trio

from shoalfs.base.errors import UserError
from shoalfs.cli.cluster import addresses, disks
from shoalfs.cli.cluster.installation import Installation, Tables, Wishes
from shoalfs.cli.cluster.joining import wait_serving
from shoalfs.cli.commands.down import stop_all
from shoalfs.cli.commands.mount import mount_in_background
from shoalfs.cli.commands.up import READY_S
from shoalfs.host import joined, local_cluster
from shoalfs.host.state_dir import ClusterRecord, StateDir
from shoalfs.mds.client import renewal
from shoalfs.process.progress import say
from shoalfs.transport.carriers import signing


def found(place: Installation, wishes: Wishes, replicas: int, life_s: int) -> None:
    """Raises UserError, ShoalError, OSError."""
    host = addresses.choose(wishes.address, None)
    cluster_id = _founded_id(place) or secrets.token_hex(16)
    tables = place.common_tables(cluster_id) | {"mds": place.mds_table(wishes, host) | {"replicas": replicas}}
    if wishes.disks:
        tables["chunkserver"] = place.chunkserver_table(wishes, host, cluster_id)
    place.check(tables)
    _write(place, tables, wishes.name, host, life_s)
    _start(place)


def grow(place: Installation, wishes: Wishes, life_s: int) -> None:
    """Serve the data of the cluster that `shoal up` made to other machines, from where they are. Its chunkservers
    become one, since they share a machine. Raises UserError, ShoalError, OSError."""
    state, made = place.state, place.state.cluster
    if made is None:
        if not _founded_id(place):
            raise UserError(f"--grow: `shoal up` made no cluster in {state.path}: name its directory with --state")
        _start(place)
        return
    if made.mds != 1:
        raise UserError(
            f"--grow: this cluster has {made.mds} metadata nodes on one machine, and only one with a single node can "
            "grow: found a new cluster with another --state, and copy the files"
        )
    if _founded_id(place) not in ("", made.cluster_id):
        raise UserError(f"{place.config} is of another cluster: choose another name with --cluster")
    host = addresses.choose(wishes.address, None)
    tables = _tables_of_up(place, wishes, host, made)
    place.check(tables, takes_over=True)
    with state.locked():
        records = state.records()
        stop_all(state)
        added = [state.at("conf", f"{one.name}.toml.targets") for one in local_cluster.servers(state, made)]
        disks.merge_added(added, tables["chunkserver"]["added_targets"])
        _write(place, tables, wishes.name, host, life_s)
        os.unlink(state.at("cluster.json"))  # so that `shoal down --purge` cannot take it for its own
    _start(place)
    for record in records:
        if record.point:
            _mount(place, state, record.point)
        elif record.kind not in ("mds", "chunkserver"):
            say(f"{record.name} is not started again: run `shoal {record.kind}` yourself")


def _founded_id(place: Installation) -> str:
    """Empty if this machine is no member. Raises UserError if it is one that has joined."""
    written = place.written()
    if written and "replicas" not in written.get("mds", {}):
        raise UserError(f"this machine has joined the cluster of {place.config}: first run `shoal cluster leave`")
    return place.load().cluster.id if written else ""


def _tables_of_up(place: Installation, wishes: Wishes, host: str, made: ClusterRecord) -> Tables:
    first, *chunkservers = local_cluster.servers(place.state, made)
    targets: list[Any] = []
    for server in chunkservers:
        own: Any = server.tables["chunkserver"]["targets"]
        targets += own
    kept = {"data_dir": first.tables["mds"]["data_dir"], "replicas": made.replicas}
    return place.common_tables(made.cluster_id) | {
        "mds": place.mds_table(wishes, host) | kept,
        "chunkserver": place.chunkserver_table(wishes, host, made.cluster_id, targets),
    }


def _write(place: Installation, tables: Tables, name: str, host: str, life_s: int) -> None:
    if not place.written():
        files, now_s = place.files, int(time.time())
        authority_key, key = signing.new_key(), signing.new_key()
        authority = signing.new_authority(authority_key, place.name, tables["cluster"]["id"], now_s)
        holder = signing.Holder(name, "metadata", host, signing.public_of(key))
        place.make_directory()
        files.write(files.authority_key, authority_key)
        files.write(files.ca, authority)
        files.write(files.key, key)
        files.write(files.cert, signing.issue(authority, authority_key, holder, now_s, life_s))
        files.write_nodes([tables["mds"]["listen"]])
    place.write(tables)


def _start(place: Installation) -> None:
    added = place.load().chunkserver.added_targets
    is_trusted = not StateDir(os.path.dirname(added)).is_foreign  # the servers' user could list any directory in it
    place.start(disks.added_in(added) if is_trusted else ())
    trio.run(renewal.renew, place.files)  # this puts the founder into the roster
    wait_serving(place)


def _mount(place: Installation, state: StateDir, point: str) -> None:
    mount_in_background(["mount", "--config", place.config, "--state", state.path, point], point, state, READY_S)
    say(f"mounted {point} again, as `shoal mount {joined.name_of(place.config)}: {point}` does")
