"""Writes docs/reference/commands.md and docs/reference/configuration.md from the program: `.venv/bin/python
docs/references.py`.

Commands and options come from the command line's parser. Keys of JSON come from the functions behind `-o json`, called
with an example of each record. Configuration keys, their defaults and limits come from the schema; their meaning is the
text below each of them in process/config.py.
"""

import ast
import dataclasses
import enum
import inspect
import re
import textwrap
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, Final

import msgspec
from typer.main import get_command

from shoalfs.__main__ import app
from shoalfs.base.filesystems import Filesystem, Filesystems
from shoalfs.base.ids import ChunkId, InodeId, PgId, TargetId, chunk_id
from shoalfs.base.versions import Feature
from shoalfs.chunkserver.client.bucket_messages import BucketSurveyed
from shoalfs.chunkserver.client.cache_messages import CacheStatus
from shoalfs.cli.bench import plan as bench_plan
from shoalfs.cli.bench import report as bench_report
from shoalfs.cli.bench import setup as bench_setup
from shoalfs.cli.cluster import cleartext, operating, upgrading
from shoalfs.cli.cluster.join_token import JoinToken
from shoalfs.cli.commands import (
    acknowledge,
    changes,
    doctor,
    filesystem,
    fsck,
    gc,
    info,
    limit,
    mirror,
    own_status,
    pool,
    raft,
    repair,
    rm,
    s3,
    scrub,
    session,
    status,
    sync,
    targets,
    trash,
    trash_choice,
    trash_restore,
)
from shoalfs.cli.commands import client as grants_cli
from shoalfs.cli.commands.quotas import du, quota, scratch
from shoalfs.cli.commands.snapshots import schedule, snapshot
from shoalfs.cli.commands.tiers import policy as policy_cli
from shoalfs.cli.commands.tiers import tier
from shoalfs.cli.profile import mount as profile
from shoalfs.cli.readable import duration, size
from shoalfs.cli.reports import config_check, origins, rates
from shoalfs.cli.reports.connections import Server
from shoalfs.cli.reports.fsck_findings import Finding
from shoalfs.cli.reports.host_checks import Line, Mark
from shoalfs.cli.reports.own_mounts import OwnMount
from shoalfs.cli.table import SECTIONS
from shoalfs.client import removal
from shoalfs.client.change_log import Change
from shoalfs.client.checkpoints import Published
from shoalfs.datasets.catalog import Listed
from shoalfs.fs.base.profile import Profile, Spent
from shoalfs.host.mount_attributes import LossPage, LostChange, OwnLimit, Uncommitted
from shoalfs.host.mountinfo import Mount
from shoalfs.mds.messages import (
    AccountStatus,
    ClusterMap,
    Extent,
    Inode,
    MdsStatus,
    ScheduleStatus,
    ScratchStatus,
    Snapshot,
    Trashed,
    Usage,
    UserRules,
)
from shoalfs.mds.messages.backups import BackupStatus
from shoalfs.mds.messages.change_log import LogState, Phase
from shoalfs.mds.messages.grants import GrantListing, GrantsChanged
from shoalfs.mds.messages.jobs import JobListing, Limit
from shoalfs.mds.messages.membership import GroupStatus
from shoalfs.mds.messages.mirrors import MirrorListing
from shoalfs.mds.messages.node_usage import NodeUsage
from shoalfs.mds.messages.protection import Protection
from shoalfs.mds.messages.roster import Machine, Roster, Token
from shoalfs.mds.messages.upgrades import Process, Versions
from shoalfs.process import config
from shoalfs.s3.keys import AccessKey
from shoalfs.tiers.policy import Policy
from shoalfs.transfer.report import Report
from shoalfs.transport.wire.link_status import Activity, Links, Ports

DOCS: Final = Path(__file__).resolve().parent
_WIDTH: Final = 118
_SHARED_MIN: Final = 3  # a parameter that so many subcommands have is described once; so are so many that two have
_SELECTING: Final = ("--mds", "--config", "--state", "--filesystem")
_PATH_FORMS: Final = re.compile(r"[,:]? in a mount, or in the cluster as shoal://a/b or /a/b")  # see "Paths"
_PAGE: Final = re.compile(r"\(docs/(\w+)/(\w+)\.md\)")

_COMMANDS_HEAD: Final = """\
# Commands

`docs/references.py` writes this page from the program. `shoal COMMAND --help` describes one command.

| exit code | meaning |
|---|---|
| 0 | success; for a command that checks something: no problem was found |
| 1 | failure; for a command that checks something: a problem was found, as the command's description says |
| 2 | usage error: an invalid option, argument or configuration, or a request that the cluster refuses |
| 130 | interrupted by Ctrl-C |

`mount.shoal`, which mount(8) runs, exits with 0 (mounted), 1 (usage error) or 32 (not mounted).

An error is one line on stderr: what, where, what to do next. Stdout has data only.

**JSON**, with `-o json` or `--json`: keys are only ever added. A key's suffix gives its unit (`_bytes`, `_ms`, `_ns`
since 1970). An unknown value is `null`. If a name is not valid UTF-8, a second key with the suffix `_base64` holds its
exact bytes. Each command's keys are listed below, where `{...}` is an object and `[...]` a list.

## Values

Options, mount options and keys of the configuration take the same notations. What has two likely meanings is refused:
`2.000GB`, `1,5G`, `10gb/s`, the durations `1M` and `1y6m`, the time `08-15`. Where a duration says how long something
is kept, `3m` is refused too: write `3min` or `90d`.

| kind | examples | |
|---|---|---|
| size | `4096`, `100M`, `1.5GiB`, `100MB` | `K` to `P`, also with `i` or `iB`: powers of 1024. `KB` to `PB`: of 1000 |
| count of files or changes | `5000`, `1,000,000`, `1e6`, `10k`, `1.5M` | powers of 1000 |
| rate | `100MB/s`, `20/s`, `1GiB` | a size or a count; `/s` may be left out |
| no limit | `none`, `unlimited` | for quotas, and for rates that may be 0 |
| duration | `250ms`, `90s`, `30min`, `1h30m`, `1.5d`, `1w`, `1y` | an option with `S` also takes plain seconds |
| time | `today`, `15:00`, `yesterday 8:30`, `2027-01-31 8:00`, `2h ago` | local; `15:00` is the last such time |

## Paths

A file or directory of the cluster can be named in three ways, unless the command's description allows fewer:

| typed | means |
|---|---|
| `shoal://a/b` | `/a/b` in the cluster that the options name |
| a path that leads into a mount | that file, in the cluster of that mount |
| any other absolute path, `/a/b` | `shoal://a/b`, unless a file of this machine could be meant |

Of several filesystems, a command takes [one](../operations/filesystems.md#which-one-a-command-means), and names it.
`rm`, `clone` and `publish` refuse `/a/b`, and `sync`, `dataset create` and `bench` take the local directory. Where a
mount point has the name of a directory of the cluster, write `shoal://` for the latter. `profile`, `pool use`,
`warmup --cache` and `backup restore` need a mount. The `--path` of a grant is always one of the cluster.

Commands refuse these slips:

| typed | if you mean it |
|---|---|
| `shoal:/a`, `s3:/bucket`, `host:/a`, a quoted `~/a` | write `./host:/a` for a local file of that name |
| an empty path, name or pattern, as in `--state "$UNSET"` | leave the option out |
| `/`, `shoal://` or `MNT/`, as an empty variable leaves them, where files would be lost | add a dot: `shoal://.` |

## Options of all commands

Before the command:

"""
_CLUSTER_OPTIONS: Final = """
These options select the cluster and the output format. A command accepts `-o` if its JSON is shown below. Most
commands accept `--mds`, `--config`, `--state` and `--filesystem`; `--help` shows the exceptions.

"""
_COMPLETION: Final = "- `--install-completion`, `--show-completion`: Completion for the current shell\n"
_CONFIGURATION_HEAD: Final = f"""\
# Configuration

`docs/references.py` writes this page from the schema in `process/config.py`. `shoal cluster` writes such a
file; [the set-up by hand](../operations/own_pki.md#configuration) has an example.

One TOML file can serve all machines: each process reads the tables that it needs. An option of a command wins over the
file, the file over the default. `--config FILE` or the variable `SHOAL_CONFIG` names the file. Unknown keys and wrong
values are refused, as are files beyond 1 MiB, keys of more than 16 dotted parts, and deeper nesting than that.
`shoal config check FILE` finds mistakes without starting anything; `shoal config show --origin`
prints every value, and where it comes from.

- A size, rate or duration is a number in the unit of its key, or [text](commands.md#values): `"4MiB"`, `"30min"`.
- An address is `"tcp:host:port"` or `"unix:/path"`, with a path of at most {config.UNIX_PATH_BYTES_MAX} bytes.

| a change takes effect | keys |
|---|---|
"""
_CONFIGURATION_TAIL: Final = """\
## Layout of a directory

Root sets the layout with extended attributes of the directory: `setfattr -n NAME -v VALUE DIR`. They apply to files
and directories that are created in it afterwards.

| attribute | meaning |
|---|---|
| `trusted.shoal.pool` | name of the pool; `shoal pool use` sets it |
| `trusted.shoal.chunk_bytes` | as `mds.chunk_bytes` |
| `trusted.shoal.inline_bytes` | as `mds.inline_bytes`; 0: every file is stored on chunkservers |

## Environment

| variable | meaning |
|---|---|
| `SHOAL_CONFIG`, `SHOAL_STATE` | as `--config` and `--state` |
| `SHOAL_CONFIG_DIR` | where clusters that were joined are kept, instead of `/etc/shoalfs` and `~/.config/shoalfs` |
| `SHOAL_LOG_LEVEL`, `SHOAL_LOG_FORMAT`, `SHOAL_DEBUG` | as `--log-level`, `--log-format` and `--debug` |
| `CSI_ENDPOINT` | as `--endpoint` of `shoal csi serve` |
| `SHOAL_CHECK_CACHES` | 1, for tests: the mount compares its caches after each recall, and ends if they differ |
| `SHOAL_WITHOUT_NATIVE` | 1: pip does not compile the native extensions, for packagers who do; ignored otherwise |
| `NO_COLOR` | tables without colours |
"""


# --- commands ---------------------------------------------------------------------------------------------------------


def commands() -> str:
    """The page docs/reference/commands.md."""
    root: Any = get_command(app)
    common = _common(root)
    shapes: dict[str, str] = {}  # of JSON, with the first command that prints it
    before = [p for p in root.params if "completion" not in p.name]
    parts = [_COMMANDS_HEAD, _options(before), _COMPLETION, _CLUSTER_OPTIONS, _options(common.values()), "\n"]
    for title, names in SECTIONS.items():
        parts.append(f"## {title}\n\n")
        for name in names:
            parts += _family(f"shoal {name}", root.commands[name], common, shapes)
    return "".join(parts).rstrip() + "\n"


def _common(root: Any) -> dict[str, Any]:
    """Options that say where the cluster is, and how to print; by their help text, which is the same everywhere."""
    return {p.help: p for p in root.commands["status"].params if _longest(p) in (*_SELECTING, "--output", "--json")}


def _commands(name: str, command: Any, common: Mapping[str, Any]) -> Iterator[tuple[str, Any, list[Any]]]:
    """The command and those below it that do something, each with the parameters that are not common."""
    below = getattr(command, "commands", {})
    own = [p for p in command.params if p.help not in common and not p.hidden]
    if not below or own:
        yield name, command, own
    for inner, child in below.items():
        yield from _commands(f"{name} {inner}", child, common)


def _family(family: str, top: Any, common: Mapping[str, Any], shapes: dict[str, str]) -> Iterator[str]:
    """A command with its subcommands. Parameters that several of these have stand once, before them."""
    members = list(_commands(family, top, common))
    counts = Counter(_row(p) for _, _, own in members for p in own)
    least = 2 if sum(count > 1 for count in counts.values()) >= _SHARED_MIN else _SHARED_MIN
    shared = {_row(p): p for _, _, own in members for p in own if counts[_row(p)] >= least}
    if shared:
        yield f"### {family} ...\n\nSeveral of these commands take:\n\n{_options(shared.values())}\n"
    for name, command, own in members:
        places = [_written(p) for p in own if p.param_type_name == "argument"]
        text = command.callback.__doc__ if getattr(command, "commands", {}) else command.help
        yield f"### {' '.join([name, *places])}\n\n{_paragraph(text)}\n\n"
        if rows := [p for p in own if _row(p) not in shared]:
            yield _options(rows) + "\n"
        options = [_longest(p) for p in own if _row(p) in shared and p.param_type_name != "argument"]
        also = [f"`{option}`" for option in options if option not in _SELECTING]
        if also:
            yield f"Also {', '.join(also)}.\n\n"
        if name in JSON:
            yield _json(name, JSON[name](), shapes)
        if name == "shoal status":
            yield f"With PATH, or without an operator's rights:\n\n{_json(f'{name} PATH', _own_status(), shapes)}"


def _longest(option: Any) -> str:
    return str(max(option.opts, key=len))


def _paragraph(text: str) -> str:
    return textwrap.fill(
        " ".join(inspect.cleandoc(text).split()), _WIDTH, break_on_hyphens=False, break_long_words=False
    )


def _options(params: Any) -> str:
    """Return a list of the parameters, with the arguments first."""
    return "".join(map(_row, params))


def _row(p: Any) -> str:
    names = [_written(p)] if p.param_type_name == "argument" else _written_option(p)
    words = ", ".join(f"`{name}`" for name in names)
    text = _PATH_FORMS.sub(" in the cluster", p.help or "").rstrip(".")
    if p.default not in (None, False, "", ()) and not p.required and "Default:" not in text:
        default = getattr(p.default, "value", p.default)
        text += f"; default: {default:g}" if isinstance(default, float) else f"; default: {default}"
    if p.envvar:
        text += f"; `{p.envvar}`"
    return f"- {words}: {' '.join(text.split())}\n"


def _written(argument: Any) -> str:
    name = str(argument.metavar or argument.name.upper())
    return name if argument.required or name.startswith("[") else f"[{name}]"


def _written_option(option: Any) -> list[str]:
    value = "" if option.is_flag else f" {option.metavar or _placeholder(option)}"
    return [*option.opts[:-1], option.opts[-1] + value]


def _placeholder(param: Any) -> str:
    kind = param.type_descriptor.annotation
    if isinstance(kind, enum.EnumMeta):
        return "|".join(choice.value for choice in kind)
    return "N" if kind in (int, float) else "TEXT"


def _cell(text: str) -> str:
    return " ".join(text.split()).replace("|", "\\|")


# --- keys of JSON -----------------------------------------------------------------------------------------------------

_CHUNK: Final = chunk_id(PgId(1), 1)


def example(kind: Any) -> Any:
    """A value of this type, with one entry in each list. All numbers are 1, so that records refer to each other."""
    match kind:
        case msgspec.inspect.StructType():
            made = {field.name: example(field.type) for field in kind.fields}
            return kind.cls(**made | ({"chunk": _CHUNK} if "chunk" in made else {}))
        case msgspec.inspect.VarTupleType():
            return (example(kind.item_type),)
        case msgspec.inspect.ListType():
            return [example(kind.item_type)]
        case msgspec.inspect.TupleType():
            return tuple(example(item) for item in kind.item_types)
        case msgspec.inspect.DictType():
            return {example(kind.key_type): example(kind.value_type)}
        case msgspec.inspect.UnionType():
            return example(next(inner for inner in kind.types if not isinstance(inner, msgspec.inspect.NoneType)))
        case msgspec.inspect.EnumType():
            return next(iter(kind.cls))
        case msgspec.inspect.Metadata():
            return example(kind.type)
        case msgspec.inspect.IntType():
            return 1
        case msgspec.inspect.BoolType():
            return True
        case msgspec.inspect.FloatType():
            return 1.0
        case msgspec.inspect.StrType():
            return "name"
        case msgspec.inspect.DateTimeType():
            return datetime.fromtimestamp(1, UTC)
        case msgspec.inspect.BytesType():
            return b"name"
    raise AssertionError(kind)


def _of(kind: type) -> Any:
    return example(msgspec.inspect.type_info(kind))


def _finding() -> Finding:
    return Finding("kind", "text", InodeId(1), ChunkId(_CHUNK), TargetId(1), "/path")


def _status() -> object:
    links = {Server("mds 1", "address"): _of(Links)}
    dumps, ports = {1: BackupStatus("directory", 1, "text")}, dict.fromkeys(links, Ports(("host",), ()))
    nodes = status.Nodes(dumps, {1: "name"}, ports, {1: _of(NodeUsage)})
    found = _of(MdsStatus)
    found = msgspec.structs.replace(found, raft=msgspec.structs.replace(found.raft, readers=(2,)))
    return status.as_json(found, {1: True}, status.Health("healthy", ("text",)), links, ("text",), nodes)


def _own_status() -> object:
    quotas, limits = [("path", _of(AccountStatus))], [_of(OwnLimit)]
    found = OwnMount("/mnt", True, "", _of(Uncommitted), 1, ("text",), 1, quotas, limits, {"path": _of(Protection)})
    return {"mounts": [own_status.as_json(found)]}


def _losses() -> LossPage:
    return msgspec.structs.replace(_of(LossPage), changes=(LostChange(1, 0, "rename", 1, (b"/a", b"/b")),))


def _top() -> object:
    server, now = rates.Server("name", "address", "mds"), _of(Activity)
    before = msgspec.structs.replace(now, clock_s=0.0, total=type(now.total)(), peers={})
    session = msgspec.structs.replace(_of(MdsStatus).sessions[0], client="name")
    other = server._replace(role="chunkserver")
    return rates.between(*(rates.Sample({server: one, other: one}, (session,)) for one in (before, now)))


def _profile() -> object:
    report = profile.as_json(Mount("", "/", "/mnt", "", ""), _of(Profile), {"name": _of(Spent)}, "text", {})
    return report | {"parts": report["parts"][-1:]}  # the first has no number of requests


def _upgrade() -> object:
    processes = (Process("mds", "1", "text", 2), Process("mds", "2", "text", 1))
    return upgrading.as_json(Versions(1, (Feature("name", 2),), processes))


def _new_tokens() -> object:
    return operating.new_token_rows([JoinToken(("tcp:host:1",), bytes(32), bytes(16), "client", 1)])


def _info() -> object:
    inode = msgspec.structs.replace(_of(Inode), mode=0o100644, ino=InodeId(1))
    return info.as_json("path", info.StoredFile(inode, (_of(Extent),), _of(ClusterMap)))


_VERSION: Final = Listed("text", "text", ("text",), 1, 1, 1, 1, 1, "text")


def _bench() -> object:
    settings = bench_plan.Settings(1, 1, 1, 1, ("epoch",))
    measured = [bench_report.Measured((1,), 1, 1 << 20, {"name": 1})]
    steps = [(step, measured) for step in bench_plan.steps(settings, ["name"]) if step.unit]
    return bench_report.as_json(
        "path", "text", bench_report.Outcome(settings, ["name"], [_of(bench_setup.Machine)], steps)
    )


_FILESYSTEM: Final = Filesystem(1, "text", "text", ("text",), 1, 1, 1)

JSON: Final[Mapping[str, Callable[[], object]]] = {
    "shoal status": _status,
    "shoal acknowledge": lambda: acknowledge.as_json("/mnt", _losses()),
    "shoal info": _info,
    "shoal dataset list": lambda: [dataclasses.asdict(_VERSION)],
    "shoal dataset show": lambda: dataclasses.asdict(_VERSION) | {"image": "text"},
    "shoal dataset diff": lambda: [{"change": "text", "path": "text"}],
    "shoal snapshot create": lambda: snapshot.as_row(_of(Snapshot)),
    "shoal snapshot list": lambda: snapshot.as_json([snapshot.listed_row(_of(Snapshot), UserRules())], 1),
    "shoal snapshot limits": lambda: msgspec.structs.asdict(UserRules()),
    "shoal snapshot versions": lambda: [
        {"snapshot": "text", "taken_ns": 1, "mtime_ns": 1, "size_bytes": 1, "path": "text"}
    ],
    "shoal snapshot diff": lambda: [{"change": "text", "path": "text"}],
    "shoal snapshot restore": lambda: JSON["shoal sync"](),
    "shoal snapshot schedule list": lambda: [schedule.as_row(_of(ScheduleStatus))],
    "shoal cache status": lambda: [msgspec.structs.asdict(_of(CacheStatus))],
    "shoal top": _top,
    "shoal profile": _profile,
    "shoal config show": lambda: origins.describe(None, {}),
    "shoal config check": lambda: config_check.as_json(["text"]),
    "shoal filesystem list": lambda: filesystem.as_rows(Filesystems(records=(_FILESYSTEM,)))[1:],
    "shoal cluster add-metadata": _new_tokens,
    "shoal cluster readmit": _new_tokens,
    "shoal cluster token create": _new_tokens,
    "shoal cluster upgrade status": _upgrade,
    "shoal cluster cleartext": lambda: cleartext.as_json(("text",), GrantsChanged()),
    "shoal cluster token list": lambda: operating.token_rows(Roster(0, tokens={"id": _of(Token)})),
    "shoal cluster cert list": lambda: operating.certificate_rows(
        Roster(0, machines={"id": msgspec.structs.replace(_of(Machine), role="client")})
    ),
    "shoal client list": lambda: grants_cli.as_json(_of(GrantListing)),
    **dict.fromkeys(
        ("shoal client allow", "shoal client revoke", "shoal client enforce"),
        lambda: grants_cli.change_as_json(_of(GrantListing), _of(GrantsChanged)),
    ),
    "shoal bench": _bench,
    "shoal du": lambda: [du.as_json(du.Key("path", 1), Usage(1, 1, 1))],
    "shoal sync": lambda: sync.as_json(
        Report(failures=[("text", "text")], warnings=["text"], skips=[("text", "text")])
    ),
    "shoal rm": lambda: rm.as_json(removal.Report(print, print)),
    "shoal clone": lambda: JSON["shoal sync"](),
    "shoal publish": lambda: Published(0, 0, ["text"])._asdict(),
    "shoal scratch get": lambda: scratch.as_json("text", _of(AccountStatus), _of(ScratchStatus)),
    "shoal quota get": lambda: quota.as_json("text", _of(AccountStatus), 0),
    "shoal quota list": lambda: [quota.as_json("text", _of(AccountStatus), 0)],
    "shoal doctor": lambda: [doctor.as_json(Line(Mark.OK, "topic", "text", "next"))],
    "shoal changes": lambda: changes.as_json(Change("text", 1, "text", "text", "text", 1, 1, 1, 0, "text")),
    "shoal change-log status": lambda: changes.state_as_json(LogState(Phase.ON)),
    "shoal mirror list": lambda: mirror.as_rows(_of(MirrorListing)),
    "shoal limit list": lambda: limit.as_rows(JobListing((), (Limit("text", 1, 1),), ())),
    "shoal session list": lambda: session.as_rows(_of(MdsStatus)),
    "shoal raft status": lambda: raft.describe({1: _of(GroupStatus)}),
    "shoal fsck": lambda: fsck.as_json(
        dict.fromkeys(("main", "kv"), fsck.Report(findings=[_finding()], buckets=[_of(BucketSurveyed)]))
    ),
    "shoal fsck repair": lambda: repair.Outcome(True, [repair.Step(_finding(), "text", "repaired")]).as_json(),
    "shoal scrub status": lambda: scrub.describe(_of(MdsStatus)),
    "shoal trash list": lambda: [trash.as_json(_of(Trashed))],
    "shoal trash restore": lambda: trash.report_as_json(
        trash_restore.Report([b"a"], [(b"b", "c")], candidates=[trash_choice.Candidate("a", 1, "b", 1, ())])
    ),
    "shoal trash purge": lambda: trash.purged_as_json(1),
    "shoal trash retention": lambda: trash.retention_as_json(1),
    "shoal s3 key create": lambda: s3.as_json(_of(AccessKey), "text"),
    "shoal s3 key list": lambda: [s3.as_json(_of(AccessKey))],
    "shoal target list": lambda: targets.describe(_of(MdsStatus)),
    "shoal node list": lambda: targets.by_node(targets.describe(_of(MdsStatus))),
    "shoal node counters": lambda: targets.as_rows({"name": 1}),
    "shoal rebalance status": lambda: targets.balance(_of(MdsStatus)),
    "shoal pool list": lambda: pool.describe(_of(MdsStatus)),
    "shoal tier where": lambda: tier.as_rows({"pool": (1, 1)}),
    "shoal tier policy list": lambda: [policy_cli.describe(Policy(ino=1, path="path", pool="pool", after_s=1))],
    "shoal gc status": lambda: gc.describe(_of(MdsStatus)),
}
"""An example of what each command with `-o json` prints."""

_BY_NAME: Final = {"counters": "COUNTER", "states": "STATE"}  # objects whose keys are data


def _json(command: str, value: object, shapes: dict[str, str]) -> str:
    """Return the paragraph with the keys of a command's JSON, and add them to ``shapes``."""
    shape = _shape(value)
    if (first := shapes.setdefault(shape, command)) != command:
        return f"Its JSON is that of `{first}`.\n\n"
    if single := shapes.get(shape[1:-1]):
        return f"Its JSON is a list of what `{single}` prints.\n\n"
    text = shape.replace(": ", ":\0")  # no line ends between a key and its value
    return "```\n" + textwrap.fill(text, _WIDTH, subsequent_indent="  ").replace("\0", " ") + "\n```\n\n"


def _shape(value: object) -> str:
    """Return the keys of a value, at all depths; nothing for a number, a truth value or text."""
    if isinstance(value, (list, tuple)):
        return f"[{_shape(value[0]) or '...'}]"
    if not isinstance(value, Mapping):
        return ""
    shapes = {key: f"{{{_BY_NAME[key]}, ...}}" if key in _BY_NAME else _shape(inner) for key, inner in value.items()}
    return "{" + ", ".join(f"{key}: {shape}" if shape else key for key, shape in shapes.items()) + "}"


# --- configuration ----------------------------------------------------------------------------------------------------


def configuration() -> str:
    """The page docs/reference/configuration.md."""
    meanings = dict(_meanings())
    once = ", ".join(f"`{key}`" for key in sorted(config.TAKEN_ONCE))
    again = ", ".join(f"`{key}`" for key in sorted(config.TAKEN_AGAIN))
    reloaded = ", ".join(f"`{key}`" for key in sorted(config.RELOADED))
    parts = [
        _CONFIGURATION_HEAD,
        "| when the process is started again | all but these: |\n",
        f"| after SIGHUP ([reloading](../operations/services.md#reloading)) | {reloaded} |\n",
        f"| at once, if the file that the key names has changed | {again} |\n",
        f"| never: they are taken when the cluster is made | {once} |\n\n",
    ]
    for table in msgspec.inspect.type_info(config.Config).fields:  # type: ignore[attr-defined]
        parts.append(_table(f"[{table.name}]", table.type, meanings))
        for field in table.type.fields:
            item = getattr(field.type, "item_type", None)
            if isinstance(item, msgspec.inspect.StructType):
                parts.append(_table(f"[[{table.name}.{field.name}]]", item, meanings))
    return "".join([*parts, _CONFIGURATION_TAIL])


def _meanings() -> Iterator[tuple[tuple[str, str], str]]:
    """The text below each key, by the names of its class and of the key; that of a class has no key."""
    for part in ast.parse(inspect.getsource(config)).body:
        if not isinstance(part, ast.ClassDef):
            continue
        yield (part.name, ""), ast.get_docstring(part) or ""
        for key, text in zip(part.body, part.body[1:], strict=False):
            if isinstance(key, ast.AnnAssign) and isinstance(key.target, ast.Name) and isinstance(text, ast.Expr):
                yield (part.name, key.target.id), ast.literal_eval(text.value)


def _table(title: str, kind: Any, meanings: Mapping[tuple[str, str], str]) -> str:
    name = kind.cls.__name__
    rows = [
        f"## `{title}`\n\n{_paragraph(meanings[name, ''])}\n\n| key | type | default | meaning |\n|---|---|---|---|\n"
    ]
    for field in kind.fields:
        default = "required" if field.required else _default(field.name, field.default)
        text = _PAGE.sub(r"([\2](../\1/\2.md))", _cell(meanings[name, field.name]))
        rows.append(f"| `{field.name}` | {_type(field)} | {default} | {text} |\n")
    return "".join(rows) + "\n"


def _type(field: Any) -> str:
    kind = field.type
    if isinstance(kind, msgspec.inspect.UnionType):
        kind = next(inner for inner in kind.types if not isinstance(inner, msgspec.inspect.NoneType))
    match kind:
        case msgspec.inspect.CustomType():
            per = " per second" if field.name.endswith("_per_s") else ""
            return {config.ByteSize: "size", config.Address: "address", config.HostPort: "`HOST:PORT`"}[kind.cls] + per
        case msgspec.inspect.VarTupleType():
            return "tables" if isinstance(kind.item_type, msgspec.inspect.StructType) else "list of addresses"
        case msgspec.inspect.DictType():
            return "table of addresses"
        case msgspec.inspect.LiteralType():
            return ", ".join(f"`{choice}`" for choice in reversed(kind.values))
        case msgspec.inspect.IntType():
            least, most = kind.ge, kind.le
            unit = "ms" if field.name.endswith("_ms") or "_ms_" in field.name else "number"
            return f"{unit}, {least} to {most}" if most is not None else f"{unit}, from {least}"
        case msgspec.inspect.BoolType():
            return "`true`, `false`"
    return "text"


def _default(key: str, value: object) -> str:
    if value in (None, "", (), msgspec.NODEFAULT):  # NODEFAULT: it is made anew each time, and is empty
        return "-"
    if isinstance(value, bool):
        return f"`{str(value).lower()}`"
    if isinstance(value, config.ByteSize):
        return size(value) if value >= 1 << 20 else str(int(value))
    if isinstance(value, int):
        return f"{value} ({duration(value)})" if "_ms" in key else str(value)
    return f"`{value}`"


PAGES: Final = {"reference/commands.md": commands, "reference/configuration.md": configuration}

if __name__ == "__main__":
    for page, write in PAGES.items():
        (DOCS / page).write_text(write())
