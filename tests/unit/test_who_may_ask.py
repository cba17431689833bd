"""Every method and every operation says who may send it, nobody else may, and docs/internals/methods.md says the
same."""

import importlib
import pkgutil
import textwrap
from collections import defaultdict
from pathlib import Path

import pytest

import shoalfs
from shoalfs.base.method import Method
from shoalfs.chunkserver.client import messages as chunks
from shoalfs.mds import messages as m
from shoalfs.mds.ops.table import ALWAYS, OPERATIONS

ROLES = {m.CLIENT, m.CHUNKSERVER, m.MDS, m.ADMIN}
MODULES = [name for _, name, _ in pkgutil.walk_packages(shoalfs.__path__, "shoalfs.") if "messages" in name]


def methods():
    """All that any service offers: they are defined where messages are."""
    modules = [importlib.import_module(name) for name in [*MODULES, "shoalfs.transport.wire.link_status"]]
    return {value for module in modules for value in vars(module).values() if isinstance(value, Method)}


def test_all_methods_are_looked_at():
    assert len(methods()) > 50
    assert len({method.number for method in methods()}) == len(methods())


@pytest.mark.parametrize("method", sorted(methods(), key=lambda method: method.number), ids=str)
def test_a_method_names_the_roles_that_may_call_it(method):
    assert method.roles
    assert method.roles <= ROLES


@pytest.mark.parametrize("op", m.Op)
def test_an_operation_names_the_roles_that_may_send_it(op):
    assert OPERATIONS[op].senders <= m.ANY_CLIENT


def test_what_only_the_leader_proposes():
    """Whoever adds an operation decides: a row that names nobody is one of these."""
    nobody = {op for op, row in OPERATIONS.items() if not row.senders}
    assert nobody == {
        m.Op.NOTE_READS,
        m.Op.NOTE_SILENCE,
        m.Op.DATE_DIRECTORY,
        m.Op.REAP,
        m.Op.REAP_MANY,
        m.Op.TRIM,
        m.Op.RESERVE,
        m.Op.ADD_GARBAGE,
        m.Op.DROP_GARBAGE,
        m.Op.CHANGE_GROUP,
        m.Op.SETTLE_GROUP,
        m.Op.CHANGE_GRANTS,
        m.Op.COUNT_OPEN,
        m.Op.EVICT_FILE,
        m.Op.COUNT_TIME,
        m.Op.WATCH_INODES,
        m.Op.EXPIRE_FILE,
        m.Op.CREATE_SNAPSHOT,
        m.Op.CONFIRM_SNAPSHOT,
        m.Op.SWEEP_SNAPSHOT,
        m.Op.INDEX_NAMES,
        m.Op.TEND_CHANGE_LOG,
        m.Op.FINISH_WRITES,
        m.Op.SET_MIRROR,
    }


def test_a_mount_needs_a_session_for_all_but_to_open_one_and_to_restore():
    without = {op for op, row in OPERATIONS.items() if row.session is not ALWAYS and m.CLIENT in row.senders}
    assert without == {m.Op.OPEN_SESSION, m.Op.END_SESSION, m.Op.RESTORE_OWN, m.Op.PURGE_OWN, m.Op.SET_JOB_QUOTA}


def test_only_operators_see_who_is_connected():
    assert m.STATUS.roles == chunks.SERVER_STATUS.roles == {m.ADMIN}


def as_documented():
    """The list in docs/internals/methods.md: for each set of senders, what they may send."""
    found = defaultdict(list)
    for method in methods():
        found[", ".join(sorted(method.roles))].append(method.name)
    for op, row in OPERATIONS.items():
        found[", ".join(sorted(row.senders)) or "the leader itself"].append(op.name)
    lines = [
        f"- **{senders}**: {', '.join(f'`{name}`' for name in sorted(found[senders]))}" for senders in sorted(found)
    ]
    return "\n".join(textwrap.fill(line, 150, subsequent_indent="  ", break_on_hyphens=False) for line in lines)


def test_the_documentation_has_the_same_list():
    text = (Path(__file__).parents[2] / "docs/internals/methods.md").read_text()
    assert as_documented() in text, f"docs/internals/methods.md must have these lines:\n{as_documented()}"
