"""`shoal cluster init`: creates the certificate authority and the first metadata node, or converts `shoal up`.

All checks come before the first change. Until the configuration is written, a repetition makes new keys; afterwards it
only starts what does not run.
"""

import os
import secrets
import time
from pathlib import Path
from typing import Any

import trio

from shoalfs.base.errors import UserError
from shoalfs.cli.cluster import addresses, disks
from shoalfs.cli.cluster.installation import Installation, MachineOptions, Tables
from shoalfs.cli.cluster.joining import wait_serving
from shoalfs.cli.commands.down import stop_all
from shoalfs.cli.commands.mount import mount_in_background
from shoalfs.cli.commands.up import READY_S
from shoalfs.host import joined, local_cluster
from shoalfs.host.state_dir import ClusterRecord, StateDir
from shoalfs.mds.client import renewal
from shoalfs.process.new_file import sync_directory
from shoalfs.process.progress import say
from shoalfs.transport.carriers import signing


def create(local: Installation, options: MachineOptions, replicas: int, life_s: int) -> None:
    """Found a cluster on this machine. Raises UserError, ShoalError, OSError."""
    host = addresses.choose(options.address, None)
    cluster_id = _created_id(local) or secrets.token_hex(16)
    tables = local.common_tables(cluster_id) | {"mds": local.mds_table(options, host) | {"replicas": replicas}}
    if options.disks:
        tables["chunkserver"] = local.chunkserver_table(options, host, cluster_id)
    local.check(tables, options.more_addresses)
    _write(local, tables, options, host, life_s)
    _start(local)


def grow(local: Installation, options: MachineOptions, life_s: int) -> None:
    """Serve the data of the cluster that `shoal up` made to other machines, from where they are. Its chunkservers
    become one, since they share a machine. Raises UserError, ShoalError, OSError."""
    state, made = local.state, local.state.cluster
    if made is None:
        if not _created_id(local):
            raise UserError(f"--grow: {state.path} has no cluster of `shoal up`: name its directory with --state")
        _start(local)
        return
    if made.mds != 1:
        raise UserError(
            f"--grow: this cluster has {made.mds} metadata nodes on one machine, and only one with a single node can "
            "grow: create a new cluster with another --state, and copy the files"
        )
    if _created_id(local) not in ("", made.cluster_id):
        raise UserError(f"{local.config} belongs to another cluster: choose another name with --cluster")
    host = addresses.choose(options.address, None)
    tables = _tables_of_up(local, options, host, made)
    local.check(tables, options.more_addresses, takes_over=True)
    with state.locked():
        records = state.records()
        stop_all(state)
        added = [state.at("conf", f"{one.name}.toml.targets") for one in local_cluster.servers(state, made)]
        disks.merge_added(added, tables["chunkserver"]["added_targets"])
        _write(local, tables, options, host, life_s)
        os.unlink(state.at("cluster.json"))  # so that `shoal down --purge` cannot take it for its own
        sync_directory(Path(state.path))
    _start(local)
    for record in records:
        if record.point:
            _mount(local, state, record.point)
        elif record.kind not in ("mds", "chunkserver"):
            say(f"{record.name} was not restarted: run `shoal {record.kind}` yourself")


def _created_id(local: Installation) -> str:
    """Return the id of the cluster that this machine has founded; empty if it is no member.

    Raises UserError if it has joined another machine's cluster.
    """
    written = local.written()
    if written and "replicas" not in written.get("mds", {}):
        raise UserError(f"this machine has joined the cluster of {local.config}: first run `shoal cluster leave`")
    return local.load().cluster.id if written else ""


def _tables_of_up(local: Installation, options: MachineOptions, host: str, made: ClusterRecord) -> Tables:
    first, *chunkservers = local_cluster.servers(local.state, made)
    targets: list[Any] = []
    for server in chunkservers:
        own: Any = server.tables["chunkserver"]["targets"]
        targets += own
    kept = {"data_dir": first.tables["mds"]["data_dir"], "replicas": made.replicas}
    return local.common_tables(made.cluster_id) | {
        "mds": local.mds_table(options, host) | kept,
        "chunkserver": local.chunkserver_table(options, host, made.cluster_id, targets),
    }


def _write(local: Installation, tables: Tables, options: MachineOptions, host: str, life_s: int) -> None:
    if not local.written():
        files, now_s = local.files, int(time.time())
        authority_key, key = signing.new_key(), signing.new_key()
        authority = signing.new_authority(authority_key, local.name, tables["cluster"]["id"], now_s)
        holder = signing.Holder(options.name, "metadata", host, signing.public_of(key))
        local.make_directory()
        files.write(files.authority_key, authority_key)
        files.write(files.ca, authority)
        files.write(files.key, key)
        files.write(files.cert, signing.issue(authority, authority_key, holder, now_s, life_s))
        files.write_nodes([tables["mds"]["listen"]])
    local.write(tables, options.more_addresses)


def _start(local: Installation) -> None:
    added = local.load().chunkserver.added_targets
    is_trusted = not StateDir(os.path.dirname(added)).is_foreign  # the servers' user could list any directory in it
    local.start(disks.added_in(added) if is_trusted else ())
    trio.run(renewal.renew, local.files)  # this puts this machine into the roster
    wait_serving(local)


def _mount(local: Installation, state: StateDir, point: str) -> None:
    mount_in_background(["mount", "--config", local.config, "--state", state.path, point], point, state, READY_S)
    say(f"remounted {point}; next time, use `shoal mount {joined.name_of(local.config)}: {point}`")
