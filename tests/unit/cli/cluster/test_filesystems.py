"""The table of filesystems, and what each filesystem derives from it. tests/chaos/test_filesystems.py runs them."""

from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace

import msgspec
import pytest

from shoalfs.base.errors import PeerUnreachable, UserError
from shoalfs.base.filesystems import Filesystem, Filesystems, Stage
from shoalfs.base.limits import MIB, REPAIR_BYTES_PER_S_DEFAULT
from shoalfs.cli.filesystems import changing
from shoalfs.cli.filesystems.disks import without_successor
from shoalfs.cli.filesystems.mounting import options_for
from shoalfs.cli.reports.filesystems import with_option
from shoalfs.host import joined
from shoalfs.host.connection import ClusterChoice, locate
from shoalfs.host.mountinfo import Mount
from shoalfs.mds.authority.admitted_clients import AdmittedClients
from shoalfs.mds.messages import TargetState
from shoalfs.mds.messages.admin import TargetUsage
from shoalfs.mds.node_limits import NodeLimits
from shoalfs.mds.node_usage import UsageMeter
from shoalfs.mds.redundancy.re_replication import ReReplication
from shoalfs.mds.store import keys, store_files
from shoalfs.mds.store.lmdb_store import LmdbStore
from shoalfs.process import filesystem_config
from shoalfs.process.config import load, render
from shoalfs.process.machine_files import MachineFiles
from shoalfs.transport.carriers.local_peer import Stranger
from shoalfs.transport.rpc.service import Service

GIB = 1024 * MIB
KV = Filesystem(1, "kv", "ab" * 16, ("a", "b"), 7420, 25, 3, Stage.READY, 1)
TABLE = Filesystems(b"1", (KV,), {"a": "10.0.0.1", "b": "fd00::2"})
STORED = Path(__file__).parents[3] / "compat/filesystems-16.json"


@pytest.fixture
def config(tmp_path, monkeypatch):
    """That of the machine ``a``."""
    monkeypatch.setenv(joined.DIRECTORY_ENV, str(tmp_path))
    (files := MachineFiles(tmp_path / "shoal")).directory.mkdir()
    files.write_nodes(["tcp:10.0.0.1:7400"])
    filesystem_config.keep(files, TABLE)
    tables = {
        "cluster": {"id": "00" * 16, "directory": str(files.directory)},
        "mds": {"listen": "tcp:10.0.0.1:7400", "data_dir": "/fast", "backup_dir": "/dumps", "metrics": "[::1]:9740"},
        "chunkserver": {"listen": "tcp:10.0.0.1:7410", "added_targets": "/state/added", "targets": [{"path": "/d"}]},
        "mount": {"cache": "/cache", "cache_size": "1GiB", "close": "durable"},
    }
    (tmp_path / "shoal.toml").write_text(render(tables))
    return str(tmp_path / "shoal.toml")


@pytest.fixture
def store(tmp_path):
    opened = LmdbStore.open(str(tmp_path / "store"), bytes_max=64 * MIB)
    yield opened
    opened.close()


def test_older_or_missing_record_changes_nothing():
    founding, removed = msgspec.structs.replace(KV, stage=Stage.FOUNDING, revision=0), KV.changed(stage=Stage.REMOVED)
    for restored in (Filesystems(), Filesystems(records=(founding,))):
        assert (TABLE.updated(restored).records, TABLE.newer_than(restored)) == ((KV,), [KV])
    gone = TABLE.updated(Filesystems(records=(removed,)))
    assert gone.updated(Filesystems(records=(KV.changed().changed(),))).further == {}
    assert (TABLE.percent_of("main"), gone.percent_of("main")) == (75, 100)
    assert [one.is_founded_by(name) for one in (founding, KV) for name in "ab"] == [True, False, False, False]


def test_stored_table_of_version_16_is_read():
    assert msgspec.json.decode(STORED.read_bytes(), type=Filesystems).records == (KV,)


def test_further_filesystem_inherits_settings_but_no_port_directory_or_cache(config):
    own = load(path := joined.config_named("shoal/kv"))
    assert (own.cluster.id, own.mount.close, own.mds.replicas) == (KV.id, "durable", 3)
    assert own.mount.mds == own.chunkserver.mds == ("tcp:10.0.0.1:7420", "tcp:[fd00::2]:7420")
    assert (own.mds.listen, own.chunkserver.listen) == ("tcp:10.0.0.1:7420", "tcp:10.0.0.1:7430")
    assert (own.mds.data_dir, own.mds.backup_dir) == ("/fast/filesystems/kv.1", "/dumps/filesystems/kv.1")
    assert (own.chunkserver.targets, own.chunkserver.added_targets) == ((), "/state/added.kv.1")
    assert (own.mds.metrics, own.mount.cache) == ("", "")

    Path(path).write_text(f'[cluster]\ndirectory = "{config[:-5]}"\n[mds]\nmetrics = "[::1]:9750"\n')
    assert (load(path).mds.metrics, load(path).mds.listen) == ("[::1]:9750", own.mds.listen)
    assert joined.configs() == [config]
    with pytest.raises(UserError, match="not one of main, kv"):
        load(path.replace("@kv", "@other"))


def test_names_and_mounts_lead_to_their_own_filesystem(config):
    further = config.replace(".toml", "@kv.toml")
    sources = ("shoal:", "shoal:/home", "shoal/main:", "shoal/kv:/home")
    assert list(map(joined.split_source, sources)) == [
        (config, ""),
        (config, "/home"),
        (config, ""),
        (further, "/home"),
    ]
    assert ClusterChoice(config=config, filesystem="kv").locate().cluster_id.hex() == KV.id
    for node, name in (("tcp:10.0.0.1:7400", ""), ("tcp:10.0.0.1:7420", "kv")):
        mount = Mount("0:1", "/", "/mnt", "fuse.shoalfs", f"shoalfs:{node}")
        assert [locate(None, given, None, mount).filesystem for given in (None, config, further)] == [name] * 3


def test_mounts_of_all_divide_memory_and_get_separate_caches():
    wanted = load(None, {"mount.memory": "4GiB", "mount.cache": "/cache", "mount.cache_size": "100GiB"}).mount
    assert options_for("main", TABLE, wanted, GIB) == [f"memory={2 * GIB}", "cache=/cache", f"cache_size={75 * GIB}"]
    assert options_for("kv", TABLE, wanted, GIB)[1:4] == ["cache=/cache/kv", f"cache_size={25 * GIB}", "cache_group="]
    sixteen = Filesystems(records=tuple(KV.changed(name=f"fs{number}", percent=1) for number in range(15)))
    assert options_for("main", sixteen, load(None).mount, 64 * GIB) == [f"dirty_bytes={GIB}"]


def test_nodes_divide_rates_and_the_disk_for_metadata(store, monkeypatch):
    monkeypatch.setattr(store_files, "disk_room", lambda path: (90 * GIB, 100 * GIB))
    table = load(None, {"mds.scrub_bytes_per_s": "100MiB", "mds.repair_bytes_per_s": "40MiB"}).mds
    state, meter = SimpleNamespace(repairs=ReReplication()), UsageMeter(store.room, float, float)
    limits = NodeLimits(table, store, state, SimpleNamespace(), meter)
    for name, known, percent, nodes in (("", Filesystems(), 100, 1), ("", TABLE, 75, 2), ("kv", TABLE, 25, 2)):
        limits.take_share(name, "a", known)
        store.look_at_disk()
        assert (state.scrub_bytes_per_s, state.repairs.bytes_per_s) == (percent * MIB, percent * MIB * 4 // 10)
        assert state.repairs.usual_bytes_per_s == REPAIR_BYTES_PER_S_DEFAULT * percent // 100
        assert store.room().disk_free_bytes == min(90 * GIB, 100 * GIB // nodes - store.size_bytes())
        assert meter.memory_sharers == nodes


def test_node_serves_only_clients_that_the_first_trusts_or_that_have_grants(store):
    service = Service()
    clients = AdmittedClients("kv", store, service, leads=lambda: True)
    assert isinstance(service.client_refusal("trusted"), PeerUnreachable), "before the first table, none is served"
    clients.apply(Filesystems(restricted=frozenset({"guest", "granted"}), unrestricted=frozenset({"trusted"})))
    with store.write() as txn:
        txn.put(keys.grants("granted"), b"\x90")
    refusals = [type(service.client_refusal(name)) for name in ("trusted", "granted", "guest", "newcomer")]
    assert refusals == [type(None), type(None), Stranger, PeerUnreachable]


def test_advice_of_a_further_filesystem_names_it():
    exact = {"reasons": ["run `shoal target resume 2`, or `shoal cluster start`; see `shoal gc status`"]}
    assert with_option(exact | {"risks": [], "notes": []}, "kv")["reasons"] == [
        "run `shoal target resume 2 --filesystem kv`, or `shoal cluster start`; see `shoal gc status --filesystem kv`"
    ]


def test_emptied_target_no_longer_stands_for_its_disk_once_another_serves_there():
    old = SimpleNamespace(id=1, uuid=b"the disk-old", state=TargetState.OUT)
    new = SimpleNamespace(id=2, uuid=b"the disk-new", state=TargetState.UP)
    assert [without_successor(chosen, [old, new]) for chosen in ([old], [new], [old, new])] == [[], [new], [old, new]]


@pytest.mark.parametrize(("stored_gib", "fits"), [(47, True), (49, False)])
async def test_first_share_is_checked_against_what_the_targets_will_divide(monkeypatch, stored_gib, fits):
    """Other programs have 900 GiB of 1,000, so 80 are divided. `main` may fill 80 % of its three quarters."""
    usage = TargetUsage(1, 1000 * GIB, (900 + stored_gib) * GIB, 1, 0, stored_bytes=stored_gib * GIB)
    disk = SimpleNamespace(id=1, node="a", media="", leaves=False)

    async def ask_status(operator):
        return SimpleNamespace(map=SimpleNamespace(targets=[disk]), usage=[usage])

    monkeypatch.setattr(changing, "operator_of", nullcontext)
    monkeypatch.setattr(changing, "ask_status", ask_status)
    local = SimpleNamespace(of=lambda name: SimpleNamespace(reach=str))
    with nullcontext() if fits else pytest.raises(UserError, match="would keep only 75 %"):
        await changing._check_share(local, Filesystems(), "main", 75)
