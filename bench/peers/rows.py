"""The rows of the tables: what is run, by how many processes, on which cluster."""

import sysconfig
import tarfile
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

from bench.peers import programs as p
from bench.peers.systems import Condition, Setup

from harness.programs import ROOT
from shoalfs.cli.bench import workloads as w

USER = 60_076  # an ordinary one
IMAGE_KIB = 110
SERVER_COUNTS = (1, 2, 4, 8, 16)
NODE = Setup()
SHARED = Setup(servers=8, copies="2", mounts=4, is_spread=True)
LEADER = Setup(mounts=2, is_spread=True)
LINKS = Setup(servers=8, copies="2", mbit=100, is_spread=True)
SMALL_FILES_MBIT = 50  # with faster links, two slow cores limit the rows with small files in both systems
TABLES = {
    "node": "one mount and one server",
    "shared": "four mounts in one directory and one file; eight servers, two copies",
    "conditions": "on the same cluster, one mount creates files under each condition that could make it slower",
    "leader": "what a file costs the leader, and one client beside another that floods it",
    "links": f"one mount; eight servers with links of 100 Mbit/s ({SMALL_FILES_MBIT} for small files), two copies",
    "slow": "the same, with one server at a tenth of its speed",
    "delay": "the same with 2 ms more for each round trip, and links of 40 Mbit/s",
    "layouts": "as `links`, with three copies, with 4+2, and with four mounts",
    "scaling": "one mount; 1 to 16 servers with links of 50 Mbit/s, one copy",
}


class Row(NamedTuple):
    """``unit``: what the program counts; empty: the row is in seconds. ``needs``: rows that make what it uses.
    ``ranks`` go to the mounts in turn. ``beside`` runs meanwhile, on the second mount. ``limit``: the row ends after
    so many times --seconds; 0: when its work is done. ``shows``: "rate", "leader" for the processor time of the leader,
    or "p99"."""

    title: str
    unit: str
    program: Callable
    arguments: dict
    ranks: int = 1
    needs: tuple[str, ...] = ()
    limit: float = 1
    beside: "Row | None" = None
    shows: str = "rate"
    one_is_slow: bool = False
    condition: Condition | None = None
    setup: Setup = NODE
    table: str = "node"

    @property
    def is_cold(self) -> bool:
        return bool(self.needs and self.unit)

    @property
    def is_for_shoalfs_only(self) -> bool:
        return self.program in (p.read_many, p.epoch_loader) or self.table in ("conditions", "leader")

    @property
    def is_preparation(self) -> bool:
        """No table shows it: it writes files for other rows."""
        return self.table in ("shared", "leader") and self.program is w.write_files

    @property
    def removes(self) -> bool:
        return bool(self.beside and self.beside.arguments.get("remove"))

    @property
    def user(self) -> int:
        """The Python client needs the machine's key, and git and tar the files of the benchmark."""
        return 0 if self.program in (p.read_many, p.epoch_loader, p.crowd, p.command) else USER

    @property
    def links_rate(self) -> float | None:
        """The rate at which the links of all servers would be full."""
        writing = self.program in (w.write_large, w.write_files)
        mib = self.setup.links_mib(writing=writing, one_is_slow=self.one_is_slow)
        return mib * {"MiB": 1, "files": 1024 / IMAGE_KIB}[self.unit] if mib else None


Rows = dict[str, Row]


def rows(scale: float, archive: Path, changes: dict[str, object]) -> Rows:
    """In the order in which they run. ``changes``: to the fields of each table's :class:`Setup`."""

    def table(
        name: str, setup: Setup, make: Callable[..., Rows], *only: str, key: str = "{}", title: str = "{}"
    ) -> Rows:
        setup = setup._replace(**changes)
        if not setup.is_spread:  # each copy has a server
            setup = NODE._replace(copies=setup.copies, servers=setup.width)
        slower = setup if "mbit" in changes else setup._replace(mbit=min(setup.mbit, SMALL_FILES_MBIT))
        return {
            key.format(each): row._replace(
                title=title.format(row.title),
                needs=tuple(map(key.format, row.needs)),
                setup=slower if row.unit == "files" else setup,
                table=name,
            )
            for each, row in make(scale, setup).items()
            if not only or each in only
        }

    found = table("node", NODE, lambda scale, _: _node(scale, archive))
    found |= table("shared", SHARED, _shared, key="shared_{}")
    found |= table("conditions", SHARED, _conditions, key="with_{}")
    found |= table("leader", LEADER, _leader, key="leader_{}")
    found |= table("links", LINKS, _links, key="links_{}")
    found |= table("slow", LINKS, _slow)
    # At a higher rate the process that delays the frames would be the limit.
    found |= table("delay", LINKS._replace(delay_ms=2, mbit=40), _layout, "write", "read", key="delay_{}")
    basic = ("write", "files", "read", "epoch")
    for name, copies, words in (("three", "3", "three copies"), ("coded", "4+2", "4+2 fragments")):
        found |= table(
            "layouts", LINKS._replace(copies=copies), _layout, *basic, key=name + "_{}", title=words + ": {}"
        )
    found |= table("layouts", LINKS._replace(mounts=4), _mounts, key="mounts_{}", title="four mounts: {}")
    for count in SERVER_COUNTS:
        setup = LINKS._replace(servers=count, copies="1", mbit=50)  # two cores could not fill more
        found |= table("scaling", setup, _scaling, key=f"scaling_{{}}_{count}")
    return found


def _node(scale: float, archive: Path) -> Rows:
    """Above 1, ``scale`` multiplies only the files of data sets and of the listing."""

    def many(count: int) -> int:
        return max(1, round(count * scale))

    def some(count: int) -> int:
        return min(count, many(count))

    def command(title: str, *words: object, needs: tuple[str, ...] = ()) -> Row:
        return Row(title, "", p.command, {"words": [*map(str, words)]}, needs=needs)

    def write(kib: int, count: int) -> Row:
        title = f"write {count:,} files of {kib} KiB, 4 writers"
        return Row(title, "files", w.write_files, {"kib": kib, "count": count}, 4, limit=0)

    images, small = {"kib": IMAGE_KIB, "written": [many(20_000)]}, {"kib": 4, "written": [many(50_000)]}
    large, shards = {"name": "large", "mib": some(1024)}, {"name": "shard", "mib": some(256)}
    names = {"count": many(20_000)}
    return {
        "write": write(IMAGE_KIB, many(20_000)),
        "epoch": Row("cold shuffled epoch of them, 8 readers", "files", w.epoch, images, 8, ("write",)),
        "read_many": Row("the same by read_many, 2 processes", "files", p.read_many, images, 2, ("write",)),
        "loader": Row("the same by EpochLoader, 2 workers", "files", p.epoch_loader, images, 1, ("write",)),
        "write_small": write(4, many(50_000)),
        "epoch_small": Row("cold shuffled epoch of them, 8 readers", "files", w.epoch, small, 8, ("write_small",)),
        "write_large": Row(f"write and sync a file of {large['mib']:,} MiB", "MiB", w.write_large, large, limit=0),
        "large": Row("read it, cold", "MiB", w.read_large, large, 1, ("write_large",), 0),
        "random1": Row("4 KiB at random in it, 1 reader", "reads", p.read_at_random, large, 1, ("write_large",)),
        "random4": Row("4 KiB at random in it, 4 readers", "reads", p.read_at_random, large, 4, ("write_large",)),
        "save": Row(f"write and sync a checkpoint, 4 x {shards['mib']} MiB", "MiB", w.write_large, shards, 4, (), 0),
        "load": Row("load it, cold", "MiB", w.read_large, shards, 4, ("save",), 0),
        "create": Row(f"create {names['count']:,} empty files in a directory", "files", p.create_names, names),
        "ls": Row("list it, cold", "entries", p.list_names, names, 1, ("create",)),
        "append": Row("append 4 KiB and fsync", "syncs", p.append, {"count": some(1_000)}),
        "stat": Row("stat just written files of 100 KiB", "files", p.stat_written, {"count": some(1_000)}),
        "clone": command("git clone of this repository", "git", "clone", "-q", "--no-hardlinks", ROOT, "clone"),
        "untar": command("unpack Python's standard library", "tar", "-xf", archive),
        "tree": command("read that fresh tree", "tar", "-cf", "/dev/zero", "tree", needs=("untar",)),
        "rm": command("rm -r of both", "rm", "-r", "clone", "tree", needs=("clone", "untar")),
    }


def _creating(title: str, directory: str, ranks: int = 1, program: Callable = w.create_files, **more: object) -> Row:
    return Row(title, "files", program, {"directory": directory, "size": w.SMALL_BYTES, "count": 10**6} | more, ranks)


def _shared(scale: float, setup: Setup) -> Rows:
    mounts, image = setup.mounts, IMAGE_KIB * w.KIB

    def records(title: str, name: str, **more: object) -> Row:
        return Row(title, "MiB", w.write_records, {"name": name, "mib": max(1, round(64 * scale))} | more, mounts)

    found = {
        "alone": _creating("create files of 3,901 bytes, alone", "alone"),
        "setgid": _creating("create in a set-group-id directory", "setgid", program=p.create_for_team),
        "acl": _creating("create with a default ACL", "acl", program=p.create_with_acl),
        "listed": _creating("create while another mount lists", "listed")._replace(
            beside=Row("", "", p.watch, {"directory": "listed"})
        ),
        "overwrite": _creating("overwrite small files", "again", program=p.overwrite, count=1_500),
        "each": _creating("all create, in a directory each", "each{}", mounts),
        "one": _creating("all create in one directory", "one", mounts),
        "each_110k": _creating("all create files of 110 KiB, in a directory each", "images{}", mounts, size=image),
        "one_110k": _creating("all create files of 110 KiB in one directory", "images", mounts, size=image),
        "rename": _creating("all create and rename in one directory", "renamed", mounts, size=image, rename=True),
        "one_hashed": _creating("all create in one directory, hashed names", "hashes", mounts, hashed=True),
        "rename_hashed": _creating(
            "all create and rename, hashed names", "keys", mounts, size=image, rename=True, hashed=True
        ),
        "file_each": records("all write a file each, 47,008 bytes a call", "own{}"),
        "parts": records("all write their parts of one file", "parts"),
        "interleaved": records("all write one file, interleaved", "interleaved", interleaved=True),
    }
    for per in (500, 2):
        files, count = {"kib": 40, "per_directory": per}, max(8, round(4_000 * scale))
        writing, reading = files | {"count": count}, files | {"written": [count]}
        title = f"{per} files a directory"
        found[f"write_{per}"] = Row(f"write {title}", "files", w.write_files, writing, 4, limit=0)
        found[f"epoch_{per}"] = Row(f"cold epoch, {title}", "files", w.epoch, reading, 8, (f"write_{per}",), 2)
    return found


def _conditions(_scale: float, _: Setup) -> Rows:
    allow, revoke = "client allow {name} --path {path}", "client revoke {name} --forget"
    conditions = {
        "nothing": ("a plain directory", Condition()),
        "quota": ("a quota", Condition("quota set {path} --size 1TiB --files 100M", "quota remove {path}")),
        "scratch": ("a scratch directory", Condition("scratch set {path}")),
        "cache": ("a cache directory", Condition("scratch set {path} --evict-above 1TiB")),
        "grant": ("a grant", Condition(allow, revoke, "subdir={path}")),
        "squash": ("a grant with `--squash root`", Condition(allow + " --squash root", revoke, "subdir={path}")),
        "holder": ("the holder", Condition(options="holder")),
        "durable": ("`close=durable`", Condition(options="close=durable")),
    }
    return {key: _creating(title, "files")._replace(condition=one) for key, (title, one) in conditions.items()}


def _leader(scale: float, _: Setup) -> Rows:
    def crowd(title: str, ranks: int, sessions: int, *, hashed: bool = False) -> Row:
        arguments = {"directory": f"crowd{sessions}-{hashed}", "sessions": sessions, "uid": USER, "hashed": hashed}
        return Row(f"leader's CPU time for a file, {title}", "files", p.crowd, arguments, ranks, shows="leader")

    def probe(title: str, beside: Row | None = None, needs: tuple[str, ...] = ()) -> Row:
        title = f"p99 of create and fsync, {title}"
        return Row(title, "files", p.probe, {}, needs=needs, beside=beside, shows="p99")

    def walk(*, remove: bool) -> Row:
        return Row("", "", p.walk, {"top": "1k-10", "remove": remove}, 4)

    tree = {"kib": 1, "count": max(2_000, round(20_000 * scale)), "per_directory": 10}
    return {
        "alone": crowd("one client", 1, 1),
        "crowd": crowd("64 clients in one directory", 2, 32),
        "hashed": crowd("64 clients, hashed names", 2, 32, hashed=True),
        "idle": probe("idle"),
        "creates": probe("beside a flood of creates", _creating("", "flood{}", 4)),
        "tree": Row("write a tree with 10 files in each directory", "files", w.write_files, tree, 4, limit=0),
        "find": probe("beside `find`", walk(remove=False), ("tree",)),
        "rm": probe("beside `rm -r`", walk(remove=True), ("tree",)),
    }


def _links(scale: float, setup: Setup) -> Rows:
    """The large file has a chunk of MooseFS for each server."""
    large = {"name": "large", "mib": max(1, round(64 * setup.servers * scale))}
    count = max(16, round(50 * setup.servers * scale) * 4)
    files = {"kib": IMAGE_KIB, "per_directory": count // 4}
    writing, reading = files | {"count": count, "sync": True}, files | {"written": [count]}
    return {
        "write": Row("one writer, one large file", "MiB", w.write_large, large, limit=0),
        "files": Row("four writers, 110 KiB files", "files", w.write_files, writing, 4, limit=0),
        # If the links are used, these have time to end: what was fetched ahead counts only once it is read.
        "read": Row("one reader, one large file", "MiB", w.read_large, large, 1, ("write",), 3),
        "mapped": Row("a mapped model, tensors in any order", "MiB", w.load_mapped, large, 1, ("write",), 4),
        "epoch": Row("cold shuffled epoch, 110 KiB files, 16 readers", "files", w.epoch, reading, 16, ("files",), 3),
    }


def _slow(scale: float, setup: Setup) -> Rows:
    """They read what the table `links` has written while all servers were fast."""
    found = _links(scale, setup)
    write = found.pop("write")
    del found["files"]
    found["write"] = write._replace(arguments={"name": "slow", "mib": -(-write.arguments["mib"] // 2)})
    return {
        f"slow_{key}": row._replace(one_is_slow=True, needs=tuple(f"links_{need}" for need in row.needs))
        for key, row in found.items()
    }


def _mounts(scale: float, setup: Setup) -> Rows:
    found, mounts = _layout(scale, setup), setup.mounts
    shards = {"name": "shard", "mib": -(-found["write"].arguments["mib"] // mounts)}
    return {
        "save": Row("write a checkpoint, a file each", "MiB", w.write_large, shards, mounts, limit=0),
        "load": Row("load another's part of it", "MiB", w.read_large, shards | {"shift": 1}, mounts, ("save",), 3),
        "files": found["files"],
        "epoch": found["epoch"],
    }


def _layout(scale: float, setup: Setup) -> Rows:
    return _links(scale / 2, setup)


def _scaling(scale: float, setup: Setup) -> Rows:
    """Each row takes about three seconds if the links are full."""
    found = _links(scale / 4, setup)
    more = _links(scale * 3 / 4, setup)
    return {"write": found["write"], "files": more["files"], "read": found["read"], "epoch": more["epoch"]}


def pack_standard_library(archive: Path) -> None:
    left_out = ("site-packages", "__pycache__")
    with tarfile.open(archive, "w") as tar:
        tar.add(sysconfig.get_path("stdlib"), "tree", filter=lambda one: None if one.name.endswith(left_out) else one)
