"""The commands of ``shoal`` for users and operators; one file per command or group.

A command reads its options, calls what does the work, and prints. Decisions (which mount, which process, what the
numbers mean) are made in `fs/admin`. trio, pyfuse3 and the servers are imported inside the commands that need them:
`shoal --help` has to be quick.
"""

import typer

from shoalfs.fs.cli import (
    doctor,
    down,
    dump,
    fsck,
    gc,
    info,
    install_helper,
    mount,
    pool,
    raft,
    repair,
    s3,
    scrub,
    session,
    status,
    targets,
    trash,
    up,
)
from shoalfs.fs.cli.quotas import du, quota
from shoalfs.fs.holder import cli as holder
from shoalfs.fs.operate import cli as operate
from shoalfs.fs.tiers import cli as tier


def register(app: typer.Typer) -> None:
    """Add every command of this folder to ``app``, in the order in which help lists them."""
    app.command("up")(up.up)
    app.command("down")(down.down)
    app.command("status")(status.status)
    app.command("doctor")(doctor.doctor)
    app.command("top")(operate.top)
    app.command("profile")(operate.profile)
    app.add_typer(operate.config_app, name="config")
    app.add_typer(operate.debug_app, name="debug")
    app.command("info")(info.info)
    app.command("du")(du.du)
    app.add_typer(quota.app, name="quota")
    fsck.app.command("repair")(repair.repair)
    app.add_typer(fsck.app, name="fsck")
    app.command("dump")(dump.dump)
    app.command("mount")(mount.mount)
    app.command("umount")(mount.umount)
    app.command("handover")(holder.handover)
    app.command("install-mount-helper")(install_helper.install_mount_helper)
    app.add_typer(s3.app, name="s3")
    app.add_typer(raft.app, name="raft")
    app.add_typer(session.app, name="session")
    app.add_typer(targets.target_app, name="target")
    app.add_typer(targets.node_app, name="node")
    app.add_typer(targets.rebalance_app, name="rebalance")
    app.add_typer(scrub.app, name="scrub")
    app.add_typer(pool.app, name="pool")
    app.add_typer(tier.app, name="tier")
    app.command("warmup")(tier.warmup)
    app.command("pin")(tier.pin)
    app.command("unpin")(tier.unpin)
    app.add_typer(gc.app, name="gc")
    app.add_typer(trash.app, name="trash")


def register_members(mds: typer.Typer) -> None:
    """Add what changes the metadata group to the commands of the metadata service, ``mds``."""
    mds.command("leave")(raft.leave)
    mds.command("transfer-leader")(raft.transfer_leader)
