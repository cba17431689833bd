"""The searches for most planted bugs run only before a release. A change that outdates a patch fails here."""

import ast
import importlib
import re
from pathlib import Path

import pytest

import shoalfs
from harness.faults import catalogue
from harness.faults.failpoints import compiled, failpoints_in
from harness.faults.shrunken_run import Setup
from harness.routes.choice import ROUTES
from mount import test_mount_model
from shoalfs.base.versions import NEWEST_VERSION
from shoalfs.fs.meta.expiring_names import ExpiringNames
from sim.hunt import PLANTS, hunt
from sim.patch_check import CheckedPatch, check_attributes

PACKAGE = Path(shoalfs.__file__).parent
TESTS = sorted(Path(__file__).parent.glob("*/test_*.py"))
LEAVES_CI = re.compile(r"mark\.(release|in_ci)")
MAY_PLANT = re.compile(r"patch|plant|hunt|raises|Broken|MISTAKES|BUGS")
for path in TESTS:
    if "searches_for" in path.read_text():
        importlib.import_module(f"sim.{path.parent.name}.{path.stem}")


@pytest.mark.parametrize("name", sorted(PLANTS))
def test_patch_fits_the_code(name):
    with CheckedPatch() as patch:
        PLANTS[name](patch)
    assert patch.count


@pytest.mark.parametrize("name", catalogue.ON_MOUNTS)
def test_fault_for_real_mounts_fits_its_failpoints(name):
    actions = catalogue.ON_MOUNTS[name].actions
    for path, names in failpoints_in(PACKAGE).items():
        if names & actions.keys():
            compiled(path, actions)
    for action in actions.values():
        for function in action.functions():
            check_attributes(function)


def test_failpoints_of_the_product_are_those_of_the_catalogue():
    used = {name for fault in catalogue.ON_MOUNTS.values() for name in fault.actions}
    assert set().union(*failpoints_in(PACKAGE).values()) == used


def test_catalogue_names_patches_and_tests_that_exist():
    assert not {*catalogue.SIMULATED.values()} - PLANTS.keys()
    for module, name in (test.split("::") for test in catalogue.GUARDED.values()):
        assert f"def {name}(" in (Path(__file__).parents[1] / module).read_text(), name


def test_each_seed_of_the_model_test_that_finds_a_fault_runs_in_ci_or_is_listed_for_the_release():
    (mark,) = test_mount_model.test_random_calls_give_the_same_results_with_tiny_limits.pytestmark
    in_ci = [case.values for case in mark.args[1] if not case.marks]
    in_release = [case.values for case in mark.args[1] if [one.name for one in case.marks] == ["release"]]
    seeds = [fault.seed for fault in catalogue.FAULTS.values()]
    assert {*seeds} - {seed for _, seed in in_ci} == catalogue.RELEASE_SEEDS
    assert {(route, seed) for route in ROUTES for seed in seeds} <= {*in_ci, *in_release}
    assert {route for route, _ in in_ci} == {*ROUTES}
    assert sum(seed in catalogue.RELEASE_SEEDS for seed in seeds) <= len(seeds) / 4


def test_release_check_searches_for_each_fault_of_the_model_test():
    marks = {mark.name: mark.args for mark in test_mount_model.test_random_calls_find_an_earlier_fault.pytestmark}
    assert marks.keys() == {"release", "timeout", "parametrize"}
    assert marks["parametrize"] == ("name", catalogue.FAULTS)


def test_ci_runs_the_seeds_of_the_crowd_that_find_its_patches():
    assert {fault.seed for fault in catalogue.CROWD_FAULTS.values()} <= catalogue.CROWD_SEEDS.keys()


def test_most_seeds_of_the_model_test_have_plain_mounts_of_a_new_cluster():
    for seeds in (catalogue.SEEDS, range(100)):
        plain = [one.version == NEWEST_VERSION and not (one.holder or one.options) for one in map(Setup.of, seeds)]
        assert sum(plain) > len(plain) / 2


def test_each_search_outside_ci_names_its_patches():
    """Without `searches_for`, only a test that plants nothing may leave CI, and only by a decorator of its own."""
    for path in TESTS:
        if not LEAVES_CI.search(source := path.read_text()):
            continue
        for node in ast.parse(source).body:
            if LEAVES_CI.search(code := ast.unparse(node)):
                assert isinstance(node, ast.FunctionDef), f"{path.name}:{node.lineno}: mark each test"
                assert not MAY_PLANT.search(code), f"{path.name}: {node.name}: use searches_for"


async def awaited(self):
    pass


@pytest.mark.parametrize(
    ("name", "new", "words"),
    [
        ("tock", lambda self: None, "is gone"),
        ("tick", lambda self, more: None, "other parameters"),
        ("_pause", lambda self: None, "other parameters"),
        ("_pause", lambda self, real=None: None, "other parameters"),
        ("tick", awaited, "is not awaited"),
        ("wait_out", lambda *_: None, "is awaited"),
        ("tick", lambda self: self._kernel, "self._kernel, which is gone"),
        ("tick", lambda self: self._native._tocks, "_tocks, which is gone"),
    ],
)
def test_stale_patch_is_refused(name, new, words):
    with CheckedPatch() as patch, pytest.raises(AssertionError, match=words):
        patch.setattr(ExpiringNames, name, new)


def test_search_ends_at_the_first_crash_of_its_patch():
    def history(seed):
        raise ExceptionGroup(f"history {seed}", [TypeError()])

    with pytest.raises(ExceptionGroup, match="history 0"):
        hunt("stale", history, 5)
