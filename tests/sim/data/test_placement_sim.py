"""Whatever happens to a growing cluster, its map comes to rest; and the simulation finds out when it does not."""

import pytest

from shoalfs.mds.cluster import placement
from shoalfs.mds.redundancy import map_planner
from sim.broken import Broken
from sim.data.placement_world import PlacementWorld
from sim.hunt import replacing, searches_for
from sim.seeds import seeds


@pytest.mark.parametrize("seed", seeds(2, quick=1))
@pytest.mark.long
def test_the_map_settles(seed: int) -> None:
    PlacementWorld(seed).run()


MISTAKES = [
    (placement, "too_close", lambda roster, group: group.targets[-1], "never settles"),
    (map_planner, "_needed", lambda view, group: group.leaving, "groups moving"),
]


@searches_for(**{name: replacing(owner, name, planted) for owner, name, planted, _ in MISTAKES})
@pytest.mark.parametrize(("owner", "name", "planted", "finding"), MISTAKES)
def test_a_planted_mistake_is_found(monkeypatch, owner, name, planted, finding) -> None:
    PlacementWorld(0).run(settle_s=100)
    monkeypatch.setattr(owner, name, planted)
    with pytest.raises(Broken, match=finding):
        PlacementWorld(0).run(settle_s=100)
