"""The running code knows this release and the one before. So each release deletes the checks that the last one added.

Only the table for replay (mds/store/replay.py) and the readers of old formats know more.
"""

import ast
import dataclasses
import re

import pytest

from harness.daemons import previous_release
from shoalfs.base import versions
from shoalfs.base.versions import FEATURES, OLDEST_RELEASE, OLDEST_VERSION, Feature
from shoalfs.mds.ops.log_entry import encode_entry
from shoalfs.mds.store import replay
from shoalfs.mds.store.bounds import BOUNDS
from unit.test_tidy import MODULES, name

TABLE = "mds/store/replay.py"
APPLYING = ("mds/ops/", "mds/model/", "mds/store/")
REFUSING = ("transport/wire/session.py", "mds/leader/upgrades.py", "mds/server.py")
VERSION = re.compile(r"(^|[._])(cluster_version(\(.*\))?|oldest_version|newest)$|\b(peer|hello)(\(.*\))?\.version$")


def old_checks(module: str, source: str) -> list[str]:
    """The places where this module, which is not the table, tells older versions apart."""
    if not re.search(r"version|newest|rules|replay|Feature", source, re.IGNORECASE):
        return []
    return [f"{module}:{node.lineno}" for node in ast.walk(ast.parse(source)) if is_old_check(module, node)]


def is_old_check(module: str, node: ast.AST) -> bool:
    match node:
        case ast.Compare(left, _, others):
            sides = [ast.unparse(side) for side in (left, *others)]
            is_fixed = any(re.fullmatch(r"[1-9]\d*|(FIRST|OLDEST)_VERSION|\S+ - \d+", side) for side in sides)
            is_refusal = module in REFUSING and "OLDEST_VERSION" in sides
            return is_fixed and not is_refusal and any(map(VERSION.search, sides))
        case ast.Call(ast.Name("Feature")):
            return module != "base/versions.py" and not module.startswith("csi/")  # that has a message of this name
        case ast.ImportFrom(source, names):
            is_table = "shoalfs.mds.store.replay" in (source, *(f"{source}.{one.name}" for one in names))
            return is_table and not module.startswith(APPLYING)
        case ast.Attribute(ast.Name("context"), "rules"):
            return not module.startswith(APPLYING)
    return False


@pytest.fixture(scope="module")
def sources():
    return {name(path): path.read_text() for path in MODULES if name(path) != TABLE}


def test_the_oldest_version_is_that_of_the_previous_release():
    assert (OLDEST_RELEASE, OLDEST_VERSION) == (previous_release.RELEASE, previous_release.CLUSTER_VERSION)


def test_no_feature_is_left_that_every_peer_has():
    """Delete its checks. Those of operations become a rule of the table."""
    defined = {one for one in vars(versions).values() if isinstance(one, Feature)}
    assert defined == set(FEATURES)
    assert not [one.name for one in defined if one.is_in(OLDEST_VERSION)]


def test_no_module_checks_for_an_older_version(sources):
    assert not [place for module, source in sources.items() for place in old_checks(module, source)]


@pytest.mark.parametrize(
    "line",
    [
        "context.cluster_version >= 14",
        "12 < self._cluster_version()",
        "call.peer.version < 15",
        "network.hello(address).version == NEWEST_VERSION - 2",
        "machine.cluster_version >= OLDEST_VERSION",
        "Feature('old', 9).is_in(version)",
        "from shoalfs.mds.store import keys, replay",
        "context.rules.seals",
    ],
)
def test_a_planted_check_is_found(line):
    assert old_checks("mds/leader/service.py", line)


def test_every_rule_holds_in_the_entries_of_this_release_and_is_asked_for(sources):
    entry_format = encode_entry(0, [], cluster_version=OLDEST_VERSION)[0]
    assert (replay.rules_of(OLDEST_VERSION, entry_format), replay.bounds_of(entry_format)) == (replay.RULES, BOUNDS)
    applying = "".join(source for module, source in sources.items() if module.startswith(APPLYING))
    asked = set(re.findall(r"(?:\brules|rules_of\(.*\))\.(\w+)", applying))
    assert {rule.name for rule in dataclasses.fields(replay.Rules)} <= asked
