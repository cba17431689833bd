"""Promises hold while requests wait for their turns, and releases, renewals and answers to recalls overtake them."""

import pytest
import trio

from shoalfs.mds.leader.fair_shares import BULK_COST, FairShares
from shoalfs.mds.leader.service import MdsService
from sim.leases import lease_group
from sim.leases.file_world import CAUSES, FileWorld
from sim.names.step_world import StepWorld
from sim.seeds import seeds
from sim.world import simulate


class Saturated(FairShares):
    """All clients are heavy, and a turn has one request."""

    def _end_period(self):
        self._heavy_cost, self._turn_cost, self._state.batch_cost_max = 0, 1, BULK_COST

    async def _next_round(self):
        await trio.sleep(0.004)


@pytest.mark.parametrize("seed", seeds(3, quick=0))
@pytest.mark.parametrize("kind", [FileWorld, StepWorld])
def test_promises_hold_at_a_saturated_leader(kind, seed, monkeypatch):
    services = []

    class SharingService(MdsService):
        def install(self, service):
            super().install(service)
            self.shares = Saturated(service, self._state, self._batcher, float)
            services.append(service)

        async def run(self):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self.shares.run)
                await super().run()

    monkeypatch.setattr(lease_group, "MdsService", SharingService)
    simulate(kind, seed, 6.0, () if seed == 1 else CAUSES)
    assert sum(service.counters["requests_held"] for service in services) > 50
