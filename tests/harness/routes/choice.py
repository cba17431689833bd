"""The route that mounts take, whatever the pace of their programs. `forced.py` says what each one changes.

It holds for each mount that a test starts while the variable is set. The product does not know of it:

    SHOAL_TEST_ROUTE=plain pytest tests/mount/test_mount_files.py
"""

import os
from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from itertools import cycle

import pytest

from harness.cluster import Cluster
from harness.commands import ROUTE
from harness.faults.catalogue import RELEASE_SEEDS, SEED_ROUTES
from harness.mount_fixtures import LOCAL

PACED = "paced"  # nothing is forced, as for users
ROUTES = ("fast", "plain", PACED)

_clusters: dict[str, Cluster] = {}


@contextmanager
def forced(route: str) -> Iterator[str]:
    """For the mounts that start in the block. Yields their route, because PACED leaves the variable as it is."""
    with pytest.MonkeyPatch.context() as patch:
        if route != PACED:
            patch.setenv(ROUTE, route)
        yield os.environ.get(ROUTE, PACED)


def each_route(*values: object, in_ci: str | None = PACED) -> list:
    """Parameters for one case on all routes, each with its route first. The release check runs the others."""
    return [pytest.param(route, *values, marks=() if route == in_ci else pytest.mark.release) for route in ROUTES]


def seeds_on_routes(seeds: Collection[int], further: Sequence[int]) -> list:
    """Parameters, each a route and a seed. In the release check the ``further`` seeds take the routes in turn."""
    others = zip(cycle(ROUTES), (seed for seed in further if seed not in seeds))
    in_ci = {seed: SEED_ROUTES.get(seed, PACED) for seed in seeds if seed not in RELEASE_SEEDS}
    known = [one for seed in seeds for one in each_route(seed, in_ci=in_ci.get(seed))]
    return known + [pytest.param(*one, marks=pytest.mark.release) for one in others]


def divided(name: str, cases: Sequence[object]) -> pytest.MarkDecorator:
    """As ``parametrize``, for a test of :func:`session_cluster`. In CI the cases take the routes in turn."""
    turns = [one for at, case in enumerate(cases) for one in each_route(case, in_ci=ROUTES[at % len(ROUTES)])]
    return pytest.mark.parametrize(("route", name), turns, indirect=["route"], scope="module")


@pytest.fixture(scope="module", params=each_route())
def route(request: pytest.FixtureRequest) -> str:
    return request.param


@pytest.fixture(scope="module")
def session_cluster(session_cluster: Cluster | None, route: str, request: pytest.FixtureRequest) -> Iterator:
    """A module that takes this and ``route`` runs its tests on each route. A forced one has a cluster of its own."""
    if route == PACED:
        yield session_cluster
        return
    if LOCAL in os.environ:
        pytest.skip(f"{LOCAL} is set: there are no routes")
    with forced(route):
        if route not in _clusters:  # it lasts for the module, whose tests take the routes in any order
            _clusters[route] = cluster = Cluster()
            request.node.addfinalizer(partial(_end, route))
            cluster.up()
        yield _clusters[route]


def _end(route: str) -> None:
    with _clusters.pop(route) as cluster:
        cluster.fsck()
        cluster.down()
