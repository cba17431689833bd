"""`shoal tier policy` and `shoal tier run`: rules by which data moves on its own."""

import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from typing import Annotated, Any, Final

import msgspec
import typer

from shoalfs.base import values
from shoalfs.base.errors import UserError
from shoalfs.cli.commands.tiers.shared import RateOption, print_result
from shoalfs.cli.options import FileOptions, parsed
from shoalfs.cli.output import Format, OutputOption, print_line, print_rows
from shoalfs.cli.readable import duration, period, size
from shoalfs.client.tiers import Tiers
from shoalfs.host import typed_paths
from shoalfs.mds.client.machine_upkeep import with_upkeep
from shoalfs.process import daemon
from shoalfs.process.progress import say
from shoalfs.tiers.cluster import ClusterPaths, ConnectedCluster, locate, opened, with_cluster
from shoalfs.tiers.costs import cost_line
from shoalfs.tiers.index_file import open_index, usual_path
from shoalfs.tiers.movement import MoveResult
from shoalfs.tiers.policy import Policy, percent, promotion_reads
from shoalfs.tiers.records import Records
from shoalfs.tiers.runner import Runner
from shoalfs.tiers.throttle import Rates

app = typer.Typer(help="Manage policies that move data between pools automatically.", rich_markup_mode=None)

PathArgument = Annotated[
    str | None,
    typer.Argument(
        metavar="PATH", help="Any path in a mount of the cluster. Without it, --config or --state selects the cluster."
    ),
]
_POLICY_COLUMNS: Final = {
    "path": "directory",
    "pool": "to",
    "after": "after",
    "use": "without",
    "size_bytes_min": "from",
    "match": "match",
    "keep_free_percent": "keep free",
    "promote_reads": "promote after reads",
}


# --- policies --------------------------------------------------------------------------------------------------------


@app.command("set")
def set_policy(
    choice: FileOptions,
    directory: Annotated[str, typer.Argument(metavar="DIR", help=f"A directory {typed_paths.HELP}.")],
    to: Annotated[str, typer.Option("--to", metavar="POOL", help="Pool to which unused files are moved.")],
    after: Annotated[
        str, typer.Option(metavar="TIME", help="Move files that were not used for this long, such as 12h, 30d or 4w.")
    ],
    unread: Annotated[bool, typer.Option("--unread", help="Only reading counts as use.")] = False,
    unwritten: Annotated[bool, typer.Option("--unwritten", help="Only writing counts as use.")] = False,
    min_size: Annotated[str, typer.Option(metavar="SIZE", help="Do not move files smaller than this.")] = "0",
    match: Annotated[
        str, typer.Option(metavar="PATTERN", help="Move only files whose name matches this pattern, such as '*.tar'.")
    ] = "",
    keep_free: Annotated[
        str,
        typer.Option(
            metavar="PERCENT", help="Move files only while their pool has less free space than this, such as 20%."
        ),
    ] = "0",
    promote: Annotated[
        str, typer.Option(metavar="WHEN", help="When to move cold files back: never, on-read, or 'after N reads'.")
    ] = "never",
) -> None:
    """Set the policy of a directory, which moves its unused files to another pool. It replaces the directory's previous
    policy. A file follows the policy of the nearest directory above it that has one. `shoal tier run` applies the
    policies."""
    if unread and unwritten:
        raise UserError("tier policy set: --unread and --unwritten: give at most one; by default both count as use")
    reads = promotion_reads(promote)
    use = "read" if unread else "write" if unwritten else "any"
    wanted = Policy(
        ino=0,
        path="",
        pool=to,
        after_s=parsed("--after", after, values.retention_s),
        use=use,  # type: ignore[arg-type]
        size_bytes_min=parsed("--min-size", min_size, values.size_bytes),
        match=match,
        keep_free_percent=percent(keep_free),
        promote=bool(reads),
        promote_reads=reads or 1,
    )
    with_cluster([directory], choice, partial(_set_policy, policy=wanted))
    least = f" of {size(wanted.size_bytes_min)} or more" if wanted.size_bytes_min else ""
    unused = f"that are not used for {period(1000 * wanted.after_s)}"
    say(f"files{least} in {directory} {unused} go to pool {to}: `shoal tier run` moves them")


@app.command("list")
def list_policies(choice: FileOptions, path: PathArgument = None, output: OutputOption = Format.TABLE) -> None:
    """List the policies of all directories."""
    rows = [describe(policy) for policy in with_cluster(named(path), choice, _policies)]
    print_rows(output, rows, _POLICY_COLUMNS)


@app.command("remove")
def remove_policy(
    choice: FileOptions, directory: Annotated[str, typer.Argument(metavar="DIR", help="A directory with a policy.")]
) -> None:
    """Remove the policy of a directory. Files stay where they are."""
    with_cluster([directory], choice, _remove_policy)


@app.command("test")
def try_policy(
    choice: FileOptions,
    directory: Annotated[str, typer.Argument(metavar="DIR", help="A directory with a policy.")],
    lists: Annotated[
        bool, typer.Option("--list", help="Also list the files, with paths from the root of the filesystem.")
    ] = False,
) -> None:
    """Show what the policy of a directory would move now, and what that data costs before and after the move."""
    with_cluster([directory], choice, partial(_test_policy, lists=lists))


def run(
    context: typer.Context,
    choice: FileOptions,
    path: PathArgument = None,
    every: Annotated[str, typer.Option(metavar="TIME", help="Interval between scans for unused files.")] = "1h",
    once: Annotated[bool, typer.Option("--once", help="Apply all policies once, and exit.")] = False,
    rate: RateOption = "64MiB",
    busy_rate: Annotated[
        str | None,
        typer.Option(
            metavar="SIZE", help="Bandwidth limit while programs are reading; default: at most an eighth of --rate."
        ),
    ] = None,
) -> None:
    """Apply the policies, in the foreground, until SIGTERM. A cluster needs only one such process."""
    every_s, bytes_per_s = parsed("--every", every, values.duration_s), parsed("--rate", rate, values.bytes_per_s)
    rates = Rates.giving_way(bytes_per_s)
    if busy_rate is not None:
        rates = Rates(bytes_per_s, parsed("--busy-rate", busy_rate, values.bytes_per_s))
    if once:
        print_result(with_cluster(named(path), choice, partial(_run_once, rates=rates)), "moved")
    else:
        located = locate(named(path), choice)
        daemon.run(with_upkeep(partial(_serve, located, every_s, rates), located.reach.machine), context.obj)


async def _policies(cluster: ConnectedCluster) -> list[Policy]:
    return await Records(cluster.client).policies()


async def _set_policy(cluster: ConnectedCluster, policy: Policy) -> None:
    Tiers(cluster.client.shared, cluster.client.user).pool(policy.pool)  # it has to exist
    status = await cluster.client.stat(cluster.paths[0])
    if not status.is_dir:
        raise UserError("tier policy set: not a directory: use `shoal tier move` for a single file")
    await Records(cluster.client).put(
        msgspec.structs.replace(policy, ino=status.ino, path=cluster.paths[0].decode(errors="replace"))
    )


async def _remove_policy(cluster: ConnectedCluster) -> None:
    await Records(cluster.client).drop(await _policy_of(cluster))


async def _policy_of(cluster: ConnectedCluster) -> Policy:
    ino = (await cluster.client.stat(cluster.paths[0])).ino
    for policy in await _policies(cluster):
        if policy.ino == ino:
            return policy
    raise UserError(f"{os.fsdecode(cluster.paths[0])}: has no policy: see `shoal tier policy list`")


@asynccontextmanager
async def _runner(cluster: ConnectedCluster, rates: Rates) -> AsyncIterator[Runner]:
    async with open_index(usual_path(os.environ, cluster.client.shared.metadata.map.cluster_id)) as index:
        yield Runner(cluster.client, index, rates)


async def _test_policy(cluster: ConnectedCluster, *, lists: bool) -> None:
    policy = await _policy_of(cluster)
    async with _runner(cluster, Rates()) as runner:
        show = (lambda path: print_line(os.fsdecode(path))) if lists else None
        plan = await runner.plan(policy, await cluster.status(), show)
    print_result(plan.out, "would move")
    if plan.out.files:
        print_line(f"now:   {cost_line(plan.home, plan.out.size_bytes)}")
        print_line(f"then:  {cost_line(plan.pool, plan.out.size_bytes)}")
    if plan.back.files or plan.back.failed:
        print_result(plan.back, "would bring back")


async def _run_once(cluster: ConnectedCluster, rates: Rates) -> MoveResult:
    if await Records(cluster.client).is_paused():
        raise UserError("tier run: moves are paused: run `shoal tier resume`")
    async with _runner(cluster, rates) as runner:
        return await runner.run_once(await cluster.status())


async def _serve(located: ClusterPaths, every_s: int, rates: Rates, *, task_status: Any) -> None:
    async with opened(located) as cluster, _runner(cluster, rates) as runner:
        task_status.started()
        await runner.run_forever(cluster.status, every_s)


def describe(policy: Policy) -> dict[str, Any]:
    """A policy as it is shown."""
    return {
        "path": policy.path,
        "pool": policy.pool,
        "after": duration(policy.after_s * 1000),
        "after_s": policy.after_s,
        "use": {"read": "reads", "write": "writes"}.get(policy.use, "reads and writes"),
        "size_bytes_min": policy.size_bytes_min,
        "match": policy.match,
        "keep_free_percent": policy.keep_free_percent or None,
        "promote": policy.promote,
        "promote_reads": policy.promote_reads if policy.promote else None,
    }


def named(path: str | None) -> list[str]:
    return [] if path is None else [path]
