"""NodeLimits: sets the limits of a running node, by its configuration and by what other filesystems leave it."""

from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from typing import Self

from shoalfs.base.filesystems import Filesystems
from shoalfs.base.limits import REPAIR_BYTES_PER_S_DEFAULT
from shoalfs.mds.leader.background_plan import BackgroundPlan
from shoalfs.mds.leader.state import LeaderState
from shoalfs.mds.node_usage import UsageMeter
from shoalfs.mds.store.lmdb_store import LmdbStore
from shoalfs.process.config import Config, MdsTable
from shoalfs.process.settings import Settings


class NodeLimits:
    """The configured rates are for a whole disk, so a filesystem gets its share of them. The nodes of one machine get
    equal parts of its memory, and of the disk for metadata."""

    def __init__(
        self, table: MdsTable, store: LmdbStore, state: LeaderState, plan: BackgroundPlan, meter: UsageMeter
    ) -> None:
        self._table = table
        self._store = store
        self._state = state
        self._plan = plan
        self._meter = meter
        self._percent = 100

    @contextmanager
    def following(self, settings: Settings | None) -> Iterator[Self]:
        """Take each reload of the configuration while the block runs."""
        with nullcontext() if settings is None else settings.followed_by(self._take_reloaded):
            yield self

    def take_share(self, filesystem: str, machine: str, table: Filesystems) -> None:
        """Take the share of this node, which belongs to ``filesystem`` and runs on ``machine``."""
        self._percent = table.percent_of(filesystem)
        nodes = max(1, len(table.nodes_on(machine)) + (not self._table.spare))
        self._store.disk_sharers = self._meter.memory_sharers = nodes
        self._set_rates()

    def _take_reloaded(self, config: Config) -> None:
        self._table = table = config.mds
        self._state.scrub_period_ms = table.scrub_period_ms
        self._state.background_percent = table.background_percent
        self._plan.out_ms = table.target_out_ms
        self._set_rates()

    def _set_rates(self) -> None:
        repair, scrub = self._table.repair_bytes_per_s, self._table.scrub_bytes_per_s
        self._state.repairs.bytes_per_s = repair and max(1, repair * self._percent // 100)
        self._state.repairs.usual_bytes_per_s = REPAIR_BYTES_PER_S_DEFAULT * self._percent // 100
        self._state.scrub_bytes_per_s = max(1, scrub * self._percent // 100)
