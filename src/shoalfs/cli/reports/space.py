"""What uses the space of each pool, and how to free it."""

from collections.abc import Iterator
from typing import Final

from shoalfs.base.ids import PoolId
from shoalfs.cli.readable import date, size
from shoalfs.mds.messages import MdsStatus

_TITLES: Final = {"removed_open": "removed but open", "other": "other data on its disks"}
_REMEDIES: Final = {
    "trash": "the trash has {}, and is being purged early: `shoal trash purge --all` frees that much",
    "snapshots": "snapshots hold {}: see `shoal snapshot list`, then `shoal snapshot remove`",
    "removed_open": "removed files that are still open take {}: find their programs with `lsof +L1` on the machines "
    "in `shoal session list`",
    "garbage": "garbage takes {}, and is being deleted: `shoal gc now` deletes it without waiting for clients",
}
_WORTH_PERCENT: Final = 1  # of what is used; a smaller part is not named
_OLD_MS: Final = 60_000


def as_json(found: MdsStatus, pool: PoolId) -> dict[str, int] | None:
    """Return the JSON of what uses a pool's space, or None if the leader has not counted yet."""
    usage = next((one for one in found.pool_usage if one.pool == pool), None)
    if usage is None:
        return None
    return {f"{name}_bytes": part for name, part in usage.parts.items()} | {"counted_ms_ago": usage.age_ms}


def lines(found: MdsStatus) -> Iterator[str]:
    """One for each pool."""
    counted = {usage.pool: usage for usage in found.pool_usage}
    for pool in found.map.pools:
        more_bytes = reserved_bytes(found, pool.id)
        more = f"; fallocate has reserved {size(more_bytes)} more" if more_bytes else ""
        if (usage := counted.get(pool.id)) is None:
            yield f"{pool.name}: not counted yet{more}"
            continue
        parts = ", ".join(f"{_TITLES.get(name, name)} {size(part)}" for name, part in usage.parts.items())
        yield f"{pool.name}, with all copies: {parts}{_age(usage.age_ms)}{more}"


def reserved_bytes(found: MdsStatus, pool: PoolId) -> int:
    """The room that the pool's targets keep free for open files, with all copies."""
    size_bytes = found.reserved_bytes.get(pool, 0)
    return sum(size_bytes * one.replicas // one.data for one in found.map.pools if one.id == pool)


def totals(found: MdsStatus) -> dict[str, str]:
    """The parts "trash" and "snapshots" of all pools together, in the words of both `shoal status` and the page."""
    if not found.pool_usage:
        return dict.fromkeys(("trash", "snapshots"), "size not counted yet")
    ending = f" with all copies{_age(max(one.age_ms for one in found.pool_usage))}"
    return {
        "trash": f"a purge frees {size(sum(one.trash_bytes for one in found.pool_usage))}{ending}",
        "snapshots": f"they hold {size(sum(one.snapshots_bytes for one in found.pool_usage))}{ending}",
    }


def trash_reach(found: MdsStatus) -> str:
    """How far back the trash reaches; empty if it has nothing, and has lost nothing."""
    oldest_ns, purged_ns = found.trash_reach.oldest_ns, found.trash_reach.purged_ns
    parts = [f"reaches back to {date(oldest_ns)}"] * bool(oldest_ns)
    if purged_ns:
        parts.append(f"whole only since {date(purged_ns)}: space was short, and earlier files were purged")
    return "; ".join(parts)


def _age(age_ms: int) -> str:
    return f" (as of {age_ms // 60_000} min ago)" if age_ms > _OLD_MS else ""


def advice(found: MdsStatus, pool: PoolId) -> str:
    """What to do about a full pool: the parts that can be freed without removing a file, the largest first."""
    parts = next((one.parts for one in found.pool_usage if one.pool == pool), {})
    least_bytes = sum(parts.values()) * _WORTH_PERCENT // 100
    names = sorted((name for name in _REMEDIES if parts.get(name, 0) > least_bytes), key=lambda name: -parts[name])
    if found.upkeep.deletions_held:
        kept = f"garbage takes {size(parts['garbage'])}, but " if "garbage" in names else ""
        return f"{kept}no space is freed while deletion is suspended: run `shoal gc release`, or add a target"
    steps = [_REMEDIES[name].format(size(parts[name])) for name in names]
    if parts and parts["other"] > parts["files"]:
        steps.append(f"other pools or programs use {size(parts['other'])} of its disks")
    files = f", which take {size(parts['files'])}: see `shoal du`" if parts else ""
    return "; ".join([*steps, f"{'or ' if steps else ''}add a target, or remove files{files}"])
