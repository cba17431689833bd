"""The rows of the tables: what is run, by how many processes, on which cluster."""

from collections.abc import Callable
from itertools import product
from pathlib import Path
from typing import NamedTuple

from bench.peers import (
    caches,
    calls,
    checkpoints,
    file_tiers,
    formats,
    jobs,
    loaders,
    mlperf,
    models,
    node_cache,
    programs,
    reads,
    together,
)
from bench.peers.systems import Setup

from shoalfs.cli.bench import workloads as w

CLUSTER = Setup(servers=4, copies="2", mounts=12)
MEMORY_MIB_MIN = 256  # a mount and its readers need that for their buffers
LINK_MBIT = 200  # two slow cores can still fill four such links
TABLES = {
    "programs": "real programs; two mounts and one server",
    "calls": "ordinary calls, one at a time; the same cluster",
    "jobs": "jobs that are drawn at random, with one and with two machines that write; two servers, one copy",
    "reads": "reading jobs that are drawn at random, through a mount, the Python client and fsspec; the same servers",
    "latency": "one cold read of a page at a time; the same servers",
    "checkpoints": "checkpoints as the libraries save and load them; the same servers",
    "gpu": "stalls of saves, streamed checkpoints, and epochs of PyTorch's loader; the same servers",
    "formats": "the readers of Parquet, Lance, HDF5 and token files; the same servers",
    "node": "data sets and checkpoints; one mount and one server",
    "mounts": "one epoch that 1, 4 and 12 mounts share; four servers, two copies",
    "shared": "four mounts in one directory and one file; the same cluster",
    "ranks": "the ranks of a job on four mounts; the same cluster",
    "links": f"one mount, and a crowd of twelve; the same cluster with links of {LINK_MBIT} Mbit/s",
    "cache": "four mounts share a cache of key-value blocks; two servers, one copy",
    "options": "one mount with each option that could make it slower; one server",
    "node_cache": "first and later epochs through the node's cache, on shoalfs only; one mount and one server",
    "million": "an epoch of a million files, on shoalfs only; one mount and one server",
    "tiers": "the file tiers of inference servers on two mounts; the cluster of `cache`",
    "eviction": "the same overflow a small cache directory, on shoalfs only",
    "models": "loaders of models; one mount and one server",
    "model_links": "the same on the cluster of `links`",
    "mlperf": "DLIO, the program of MLPerf Storage; one mount and one server",
}
CACHE = Setup(servers=2, mounts=4, command="scratch set {path} --evict-above 64GiB")
DEFAULTS = "the defaults"
OPTIONS = {
    "nothing": (DEFAULTS, Setup()),
    "commit": ("`close=commit`", Setup(options="close=commit")),
    "names": ("`close=commit,names=durable`", Setup(options="close=commit,names=durable")),
    "durable": ("`close=durable`", Setup(options="close=durable")),
    "holder": ("`close=commit,holder`", Setup(options="close=commit,holder")),
    "sync": ("`sync`", Setup(options="sync")),
    "memory": ("`memory=256MiB`", Setup(options="memory=256MiB")),
    "expiry": ("`entry_timeout_ms=300000`", Setup(options="entry_timeout_ms=300000")),
    "uncached": ("`entry_timeout_ms=0,attr_timeout_ms=0`", Setup(options="entry_timeout_ms=0,attr_timeout_ms=0")),
    "quota": ("a quota", Setup(command="quota set {path} --size 1TiB --files 100M")),
}


class Row(NamedTuple):
    """One row of a table: a program, and how it is run and counted.

    ``unit``: what the program counts; empty: the row is in seconds. ``ranks``: its processes, which go to the first
    ``mounts`` mounts in turn. ``needs``: rows that make what it uses. ``limit``: the row ends after so many times
    --seconds; 0: when its work is done. ``is_cold``: no mount may have cached its files. ``variant``: how it differs
    from the rows with the same title. ``is_input``: it runs in the first round only, and later ones use its files.
    ``is_outside``: it needs the packages of outside.txt. ``is_reported``: the program yields the figure itself.
    ``is_direct``: the program connects to shoalfs itself, as root.
    ``memory_mib``: what each client and each server may allocate meanwhile, with its page cache; 0: no limit.
    """

    title: str
    unit: str
    program: Callable
    arguments: dict
    ranks: int = 1
    needs: tuple[str, ...] = ()
    limit: float = 0
    mounts: int = 1
    is_cold: bool = False
    is_input: bool = False
    is_outside: bool = False
    is_reported: bool = False
    is_direct: bool = False
    memory_mib: int = 0
    variant: str = ""
    setup: Setup = Setup()
    table: str = ""

    @property
    def links_rate(self) -> float | None:
        """The MiB/s at which the links of all servers would be full."""
        is_writing = self.program in (w.write_large, models.save_model)
        return self.setup.links_mib(writing=is_writing) if self.unit == "MiB" else None


Rows = dict[str, Row]


class Training(NamedTuple):
    """The job of the tables `checkpoints` and `gpu`. ``workers``: those of its loader."""

    device: str = "cpu"
    ranks: int = 4
    workers: int = 8


def rows(scale: float, inputs: Path, changes: dict[str, object], job: Training) -> Rows:
    """All rows, in the order in which they run. ``changes``: to the fields of each table's :class:`Setup`."""

    def table(name: str, setup: Setup, found: Rows, prefix: str = "", variant: str = "") -> Rows:
        setup = setup._replace(**changes)
        return {
            prefix + key: row._replace(
                needs=tuple(prefix + need for need in row.needs), variant=variant, setup=setup, table=name
            )
            for key, row in found.items()
        }

    def scaled(amount: int) -> int:
        return max(1, round(amount * scale))

    found = table("programs", Setup(mounts=2), _programs(inputs))
    found |= table("calls", Setup(mounts=2), {name: _call(name) for name in calls.ORDINARY}, "call_")
    found |= table("jobs", Setup(servers=2, mounts=2), _jobs(), "job_")
    found |= table("reads", Setup(servers=2), _reads(scale), "reads_")
    found |= table("latency", Setup(servers=2), _latency(scaled), "latency_")
    found |= table("checkpoints", Setup(servers=2), _checkpoints(scaled, job), "checkpoints_")
    found |= table("gpu", Setup(servers=2), _stalls_and_streams(scaled, job) | _loaders(scaled, job), "gpu_")
    found |= table("formats", Setup(servers=2), _formats(scaled(65_536)), "formats_")
    found |= table("node", Setup(), _node(scaled))
    found |= table("mounts", CLUSTER, _mounts(scaled), "mounts_")
    found |= table("shared", CLUSTER, _shared(scaled), "shared_")
    found |= table("ranks", CLUSTER, _ranks(scaled), "ranks_")
    found |= table("links", CLUSTER._replace(mbit=LINK_MBIT), _links(scaled, CLUSTER._replace(**changes)), "links_")
    found |= table(
        "cache", CACHE, _blocks("plain", 256, scaled(150), 4) | _blocks("plain", 4096, scaled(16), 4), "cache_"
    )
    found |= table("tiers", CACHE._replace(mounts=2), _tiers(scaled), "tiers_")
    small = f"scratch set {{path}} --evict-above {caches.EVICTED_ABOVE_MIB}MiB"
    found |= table("eviction", CACHE._replace(mounts=2, command=small), _eviction(), "eviction_")
    found |= table("models", Setup(), _models(scaled(64)), "models_")
    found |= table("model_links", CLUSTER._replace(mounts=1, mbit=LINK_MBIT), _models(scaled(64)), "model_links_")
    found |= table("mlperf", Setup(), _mlperf(scaled), "mlperf_")
    for key, row, options in node_cache.rows(*_data_set(110, scaled(5_000), "write"), _node(scaled)["save"]):
        found |= table("node_cache", Setup(options=options), {key: row}, "node_cache_")
    for key, (title, setup) in OPTIONS.items():
        found |= table("options", setup, _under_option(scaled), f"with_{key}_", title)
    write, epoch = _data_set(4, scaled(1_000_000), "write")
    return found | table("million", Setup(), {"write": write._replace(is_input=True), "epoch": epoch}, "million_")


def _programs(inputs: Path) -> Rows:
    return {
        name: Row(script.title, "", programs.script, {"name": name, "inputs": str(inputs)}, needs=script.needs)
        for name, script in programs.SCRIPTS.items()
    }


def _call(name: str, limit: float = 1) -> Row:
    return Row(calls.CALLS[name].title, "calls", calls.repeat, {"name": name}, limit=limit)


def _jobs() -> Rows:
    found = {}
    for seed, two_writers in product(range(jobs.SEEDS), (False, True)):
        job, arguments = jobs.drawn(seed, two_writers=two_writers), {"seed": seed, "two_writers": two_writers}
        row = Row(job.title, "files", jobs.drawn_job, arguments, 2 * job.writers, limit=1, mounts=2)
        found[f"{seed}_{'two' if two_writers else 'one'}"] = row
    return found


def _written(files: reads.DataSet) -> Row:
    return Row(f"write {files.title}", "files", reads.write_data_set, {"files": files}, 4, is_input=True)


def _reads(scale: float) -> Rows:
    drawn = [reads.drawn(seed, scale) for seed in range(reads.SEEDS)]
    found = {f"write_{job.files.name}": _written(job.files) for job in drawn}
    for through, (seed, job) in product(("mount", "client", "fsspec"), enumerate(drawn)):
        arguments, ranks = {"seed": seed, "scale": scale, "through": through}, reads.READERS[job.readers][0]
        row = Row(job.title, "MiB", reads.drawn_reads, arguments, ranks, (f"write_{job.files.name}",), limit=3)
        found[f"{through}_{seed}"] = row._replace(is_cold=True, is_direct=through != "mount")
    return found


def _latency(scaled: Callable[[int], int]) -> Rows:
    """Each percentile has a row, and so a run, of its own."""
    small, found = scaled(1_000), {}
    for key, title, program, files in (
        ("tiny", "files of 4 KiB", reads.first_pages, reads.DataSet(4, "flat", small)),
        ("small", "files of 90 KiB", reads.first_pages, reads.DataSet(90, "flat", small)),
        ("each", "files of 90 KiB, a directory each", reads.first_pages, reads.DataSet(90, "each", small)),
        ("large", "in large files that are open", reads.random_pages, reads.DataSet(scaled(250_000), "flat", 4)),
    ):
        found[need := f"write_{key}"] = _written(files)
        for percent, name in ((50, "median"), (99, "99th percentile")):
            row = Row(f"{title}: {name}", "us", program, {"files": files, "percent": percent}, needs=(need,))
            found[f"{key}_{percent}"] = row._replace(is_cold=True, is_reported=True)
    return found


def _save_and_load(way: str, ranks: int, scaled: Callable[[int], int], device: str) -> Rows:
    key, arguments = f"{way}_{ranks}", {"way": way, "mib": scaled(1_024 // ranks), "device": device}
    title = f"{checkpoints.WAYS[way][0]}, {ranks} x {arguments['mib']:,} MiB"
    save = Row(title, "MiB", checkpoints.save_checkpoint, arguments, ranks, is_outside=True)
    load = save._replace(program=checkpoints.load_checkpoint, needs=(f"save_{key}",), is_cold=True)
    return {f"save_{key}": save, f"load_{key}": load}


def _checkpoints(scaled: Callable[[int], int], job: Training) -> Rows:
    found = {}
    for library, ranks in product(checkpoints.LIBRARIES, (1, job.ranks)):
        found |= _save_and_load(library, ranks, scaled, job.device)
    return found


def _stalls_and_streams(scaled: Callable[[int], int], job: Training) -> Rows:
    found = {}
    for library in checkpoints.OF_PYTORCH:
        save, _ = _save_and_load(library, job.ranks, scaled, job.device).values()
        title = f"save, until the library returns: {save.title}"
        found[f"stall_{library}"] = save._replace(title=title, program=checkpoints.stall_for_checkpoint)
    for way in checkpoints.STREAMED:
        for key, row in _save_and_load(way, 1, scaled, job.device).items():
            found[key] = row._replace(title=f"{key.partition('_')[0]}: {row.title}")
    return found


def _loaders(scaled: Callable[[int], int], job: Training) -> Rows:
    def epoch(title: str, program: Callable, need: str, **arguments: int) -> Row:
        all_arguments = arguments | {"workers": job.workers, "device": job.device}
        return Row(title, "samples", program, all_arguments, needs=(need,), is_cold=True, is_outside=True)

    found = {}
    for name, kib, count in (("images", 110, scaled(20_000)), ("small", 4, scaled(50_000))):
        found[need := f"write_{name}"] = _data_set(kib, count, "")[0]._replace(ranks=job.workers)
        for earlier, which in enumerate(("first", "second")):
            title = f"{which} epoch, {count:,} files of {kib} KiB"
            row = epoch(title, loaders.epoch_of_files, need, kib=kib, count=count, earlier=earlier)
            found[f"{which}_{name}"] = row._replace(is_cold=not earlier)
    mib = scaled(1_024)
    return found | {
        "write_tokens": Row("write tokens", "MiB", w.write_large, {"name": loaders.TOKENS, "mib": mib}, is_input=True),
        "tokens": epoch(f"sequences of a mapped file of {mib:,} MiB", loaders.epoch_of_tokens, "write_tokens", mib=mib),
    }


def _formats(count: int) -> Rows:
    found = {}
    for reader, (title, _) in formats.READERS.items():
        kind = reader.partition("_")[0]
        write = Row(f"write {kind}", "MiB", formats.write_table, {"kind": kind, "rows": count}, is_input=True)
        read = Row(title, "MiB", formats.read_table, {"reader": reader, "rows": count}, needs=(f"write_{kind}",))
        found |= {f"write_{kind}": write, reader: read._replace(limit=5, is_cold=True)}
    return {key: row._replace(is_outside=True) for key, row in found.items()}


def _data_set(kib: int, count: int, written_by: str) -> tuple[Row, Row]:
    files = f"{count:,} files of {kib} KiB"
    return (
        Row(f"write {files}", "files", w.write_files, {"kib": kib, "count": count, "sync": True}, 4),
        Row(f"cold epoch, {files}", "files", w.epoch, {"kib": kib, "written": [count]}, 8, (written_by,), is_cold=True),
    )


def _node(scaled: Callable[[int], int]) -> Rows:
    """All writes come first, so that one new mount serves several cold rows. The files that are read are more
    than those that are written, so that the start of a new mount is a small part of each row."""
    shards, names = {"name": "shard", "mib": scaled(128)}, {"count": scaled(50_000)}
    model = {"name": "model", "mib": scaled(640)}
    images, epoch = _data_set(110, count := scaled(16_000), "images")
    small, epoch_small = _data_set(4, scaled(40_000), "small")
    memory_mib = max(MEMORY_MIB_MIN, count * 110 // 1024 // 4)
    return {
        "images": images._replace(is_input=True),
        "small": small._replace(is_input=True),
        "model": Row("save a checkpoint", "MiB", w.write_large, model, 4, is_input=True),
        "names": Row("create empty files", "files", programs.create_names, names, is_input=True),
        "write": _data_set(110, scaled(4_000), "")[0],
        "write_small": _data_set(4, scaled(8_000), "")[0],
        "save": Row(f"save a checkpoint, 4 x {shards['mib']} MiB", "MiB", w.write_large, shards, 4),
        "epoch": epoch,
        "epoch_small": epoch_small,
        "ls": Row(
            f"list {names['count']:,} files, cold", "entries", programs.list_names, names, 1, ("names",), is_cold=True
        ),
        "load": Row(
            f"load a checkpoint, 4 x {model['mib']} MiB, cold", "MiB", w.read_large, model, 4, ("model",), is_cold=True
        ),
        "epochs": epoch._replace(
            title=f"two epochs of the {count:,} files, with {memory_mib} MiB of memory",
            program=programs.two_epochs,
            memory_mib=memory_mib,
        ),
    }


def _mounts(scaled: Callable[[int], int]) -> Rows:
    """The rows in which 1, 4 and 12 mounts share an epoch.

    Each epoch is read to its end, so that the metadata which a mount loads ahead is also used.
    """
    write, epoch = _data_set(22, scaled(50_000), "write")
    epochs = {f"epoch_{count}": epoch._replace(ranks=12, mounts=count) for count in (1, 4, 12)}
    return {"write": write._replace(is_input=True)} | epochs


def _shared(scaled: Callable[[int], int]) -> Rows:
    def creating(title: str, directory: str) -> Row:
        arguments = {"directory": directory, "size": w.SMALL_BYTES, "count": 10**6, "hashed": True}
        return Row(title, "files", w.create_files, arguments, 4, limit=2, mounts=4)

    def writing(title: str, name: str, *, interleaved: bool) -> Row:
        arguments = {"name": name, "mib": scaled(32), "interleaved": interleaved}
        return Row(title, "MiB", w.write_records, arguments, 4, limit=2, mounts=4)

    return {
        "each": creating("create small files, in a directory each", "each{}"),
        "one": creating("create small files in one directory", "one"),
        "parts": writing("write their parts of one file", "parts", interleaved=False),
        "interleaved": writing("write one file, interleaved", "interleaved", interleaved=True),
    }


def _ranks(scaled: Callable[[int], int]) -> Rows:
    def row(title: str, unit: str, program: Callable, count: int, **arguments: object) -> Row:
        return Row(title, unit, program, {"count": scaled(count), **arguments}, 4, mounts=4)

    write, _ = _data_set(21, count := scaled(32_000), "write")
    part = row(
        f"cold epoch, a 32nd each of {count:,} files of 21 KiB",
        "files",
        together.part_of_epoch,
        32_000,
        kib=21,
        share=8,
    )
    return {
        "checkpoints": row("save small checkpoints into one directory", "shards", together.small_checkpoints, 20),
        "cache": row("share a compile cache under locks", "entries", together.compile_cache, 60),
        "outputs": row(
            "write outputs to one directory",
            "files",
            w.create_files,
            250,
            directory="outputs",
            size=60_000,
            hashed=True,
        ),
        "log": row("append to one log", "lines", together.common_log, 200),
        "write": write._replace(is_input=True),
        "epoch": part._replace(ranks=16, needs=("write",), is_cold=True),
    }


def _links(scaled: Callable[[int], int], setup: Setup) -> Rows:
    """The large file has a chunk of MooseFS for each server."""
    large, shards = {"name": "large", "mib": scaled(64 * setup.servers)}, {"name": "shard", "mib": scaled(32)}
    crowd, all_of = {"ranks": setup.mounts, "mounts": setup.mounts}, f"{setup.mounts} mounts"
    return {
        "write": Row(f"one mount writes {large['mib']} MiB", "MiB", w.write_large, large),
        "read": Row("one mount reads that file, cold", "MiB", w.read_large, large, needs=("write",), is_cold=True),
        "save": Row(f"{all_of} save {shards['mib']} MiB each", "MiB", w.write_large, shards, **crowd),
        # No mount has seen the part that it loads, so none needs to be mounted again.
        "load": Row(
            f"{all_of} load another's part", "MiB", w.read_large, shards | {"shift": 1}, needs=("save",), **crowd
        ),
    }


def _blocks(tier: str, kib: int, count: int, mounts: int) -> Rows:
    is_outside, arguments = tier in file_tiers.SERVERS, {"tier": tier, "kib": kib, "count": count}
    key, who = (f"{tier.lower()}_", f"{tier}: ") if is_outside else ("", "")
    store = Row(
        f"{who}store blocks of {kib:,} KiB",
        "blocks",
        caches.store_blocks,
        arguments,
        mounts,
        mounts=mounts,
        is_outside=is_outside,
    )
    load = store._replace(title=f"{who}load another mount's, {kib:,} KiB", program=caches.load_blocks)
    return {f"{key}store_{kib}": store, f"{key}load_{kib}": load._replace(needs=(f"{key}store_{kib}",))}


def _tiers(scaled: Callable[[int], int]) -> Rows:
    return {key: row for tier in file_tiers.SERVERS for key, row in _blocks(tier, 4096, scaled(40), 2).items()}


def _eviction() -> Rows:
    return {
        tier.lower(): Row(tier, "blocks", caches.overflow_cache, {"tier": tier}, 2, mounts=2, is_outside=True)
        for tier in file_tiers.SERVERS
    }


def _models(tensors: int) -> Rows:
    found = {"save": Row("save a model", "MiB", models.save_model, {"tensors": tensors}, is_input=True)}
    for name, (title, _) in models.LOADERS.items():
        row = Row(title, "MiB", models.load_model, {"loader": name, "tensors": tensors}, needs=("save",))
        found[name] = row._replace(is_cold=True, is_outside=name != "direct")
    return found


def _mlperf(scaled: Callable[[int], int]) -> Rows:
    found = {}
    for name, files, size in (("small", 48 + scaled(2_352), "323 KB"), ("large", 28 + scaled(56), "18 MB")):
        title, arguments = f"{files:,} files of {size}", {"name": name, "files": files}
        found[f"write_{name}"] = Row(f"generate {title}", "files", mlperf.dlio_generate, arguments, is_input=True)
        found[name] = Row(
            f"accelerator utilisation, {title}",
            "%",
            mlperf.dlio_train,
            arguments,
            needs=(f"write_{name}",),
            is_cold=True,
        )
    found["checkpoint"] = Row(
        "save a checkpoint of 499 MB", "MiB/s", mlperf.dlio_checkpoint, {}, needs=("write_small",)
    )
    return {key: row._replace(is_outside=True, is_reported=not row.is_input) for key, row in found.items()}


def _under_option(scaled: Callable[[int], int]) -> Rows:
    found = {name: _call(name, 0.5) for name in ("create", "replace", "overwrite", "stat")}
    return found | {
        "save": Row("write a large file", "MiB", w.write_large, {"name": "large", "mib": scaled(96)}, limit=1)
    }
