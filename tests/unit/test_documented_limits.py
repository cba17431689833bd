"""The limits that the manual states are those of the code, and the tests that documented_limits.md names exist.

`STATED` has passages of the manual, with each number computed from its constant. So a change of either side fails here.
"""

import ast
import fnmatch
import re
from pathlib import Path

import pytest

from shoalfs.base import limits as b
from shoalfs.fs.holder import restart_policy
from shoalfs.mds.leader import background_plan, group_commit, peer_pace
from shoalfs.mds.leases import directory_leases, fair_share, session_table
from shoalfs.mds.locks.service import LOCKS_PER_SESSION_MAX
from shoalfs.mds.messages import FREE_XATTR_BYTES, acl, grants, history, jobs
from shoalfs.mds.ops.cluster.create_pool import POOLS_MAX
from shoalfs.mds.ops.namespace.setxattr import XATTR_TOTAL_BYTES_MAX
from shoalfs.mds.ops.session.open_session import SESSIONS_MAX
from shoalfs.mds.raft.membership import MEMBERS_MAX
from shoalfs.mds.redundancy import re_replication, target_table
from shoalfs.mds.store.bounds import BOUNDS
from shoalfs.s3 import limits as s3
from shoalfs.s3 import xml

TESTS = Path(__file__).parents[1]
DOCS = TESTS.parent / "docs"
TTL_MS = b.SESSION_TTL_MS
HEARTBEATS_PER_S = peer_pace.FEW_PEERS_MAX * 1000 // b.HEARTBEAT_MS


def s(ms):
    return f"{ms / 1000:g} s"


def size(count):
    power = min((count.bit_length() - 1) // 10, 4)
    return f"{count / 1024**power:g} {' KMGT'[power]}iB"


STATED = {
    "reference/posix.md": [
        f"| a name; a path | {b.NAME_BYTES_MAX} bytes; {b.PATH_BYTES_MAX:,} bytes",
        f"| the target of a symlink | {b.PATH_BYTES_MAX:,} bytes",
        f"| the size of a file | {size(b.FILE_SIZE_BYTES_MAX)}",
        (
            f"| extents of a file | {b.EXTENTS_PER_FILE_MAX:,}, which is "
            f"{size(b.EXTENTS_PER_FILE_MAX * b.CHUNK_BYTES_DEFAULT)}"
        ),
        f"| links of a file; subdirectories of a directory | {b.LINK_COUNT_MAX:,}",
        (
            f"| extended attributes | {size(b.XATTR_VALUE_BYTES_MAX)} per value; "
            f"{XATTR_TOTAL_BYTES_MAX // b.KIB} KiB and {XATTR_TOTAL_BYTES_MAX % b.KIB} bytes per inode"
        ),
        f"| entries of an access control list | {(acl.ACL_BYTES_MAX - acl._HEADER.size) // acl._ENTRY.size}",
        f"if more than {BOUNDS.cut_max} extents are cut off ({BOUNDS.rows_max} in a cluster with quotas)",
    ],
    "reference/timeouts.md": [
        f"| a request to any server | {s(b.REQUEST_TIMEOUT_MS_DEFAULT)} idle; {s(b.COLD_GET_TIMEOUT_MS)} for",
        f"the TLS handshake and the hello | {s(b.DIAL_TIMEOUT_MS)} each",
        f"in TCP, {s(b.STALL_TIMEOUT_MS)} in shoalfs",
        f"| requests in flight on one connection | {b.CREDITS_DEFAULT} |",
        f"| payloads that a server holds | {size(b.PAYLOAD_IN_FLIGHT_BYTES_MAX)}",
        f"| a client's waits for locks | {b.LOCK_WAITS_PER_SESSION_MAX} at the leader",
        f"| locks of a client | {LOCKS_PER_SESSION_MAX:,} |",
        f"that the leader knows of | {session_table.OPENS_PER_SESSION_MAX:,} |",
        f"| sessions of mounts and Python clients | {SESSIONS_MAX:,} |",
        f"| a mount's leases without a renewal | {s(b.LEASE_TTLS * TTL_MS)} |",
        f"| a session without a renewal | {s(TTL_MS)}",
        f"does not acknowledge a recall | {s(b.RECALL_TIMEOUT_TTLS * TTL_MS)} |",
        f"| the write-back for a recall | {s(b.WRITE_BACK_STALL_TTLS * TTL_MS)} idle",
        f"| taking a snapshot | {s(history.TAKE_MS)} |",
        f"| missing heartbeats | {s(b.TARGET_DOWN_MS)} |",
        f"It is replaced after {b.TARGET_OUT_MS_DEFAULT // 60_000} minutes",
        f"| one call to a disk | {s(b.DISK_CALL_MS_MAX)}",
        f"a client that stops reading | {s3.Limits().silence_s:g} s idle",
        f"| S3: the headers of a request | {s3.Limits().head_s:g} s |",
        f"| S3: a connection without a request | {s3.Limits().idle_s:g} s |",
    ],
    "reference/durability.md": [
        f"commits new files of up to {size(b.CLOSED_BYTES_MAX)} in batches",
        f"({b.INLINE_BYTES_DEFAULT:,} bytes by default)",
        f"the newest {b.LOSSES_OF_USER_MAX:,} changes of each user, within {size(b.LOSSES_BYTES_MAX)} for all",
    ],
    "guide/s3.md": [
        f"| connections | {s3.Limits().connections:,}.",
        f"| request line and headers | {size(s3.HEAD_BYTES_MAX)}, {s3.HEADERS_MAX} headers |",
        f"| XML of a request | {size(s3.XML_BYTES_MAX)};",
        f"| a form without its file | {size(s3.FORM_BYTES_MAX)},",
        f"| keys in one DeleteObjects | {xml.KEYS_MAX:,} |",
        f"| parts of an upload | {xml.PARTS_MAX:,} |",
    ],
    "guide/snapshots.md": [
        f"A name has up to {history.SNAPSHOT_NAME_BYTES_MAX} letters",
        f"can have {history.SNAPSHOTS_MAX:,} snapshots and {history.SCHEDULES_MAX:,} schedules",
        f"You can have {history.UserRules().count} snapshots",
        f"each expires after {history.UserRules().life_s // 86_400} days",
        f"All users together can have {history.USER_SNAPSHOTS_MAX:,}",
    ],
    "operations/access.md": [f"A name can have {grants.GRANTS_PER_NAME_MAX} grants"],
    "operations/cluster.md": [f"at most {MEMBERS_MAX} metadata nodes"],
    "operations/erasure.md": [f"A cluster can have {POOLS_MAX} pools"],
    "operations/holder.md": [
        f"{restart_policy.FAILED_STARTS_MAX} successors in a row",
        f"{restart_policy.ENDS_MAX} servers end within",
        f"has died {restart_policy.DEATHS_MAX} times within an hour",
    ],
    "operations/quotas.md": [
        f"more than {size(FREE_XATTR_BYTES)} of them",
        f"buffer up to {size(b.QUOTA_CREDIT_BYTES)} of other writes",
    ],
    "operations/teams.md": [
        f"exceeds {jobs.JOBS_REPORTED_MAX} active jobs on one client, or {jobs.JOBS_MAX:,} in the cluster",
        f"from {size(jobs.BYTES_PER_S_MIN)} a second. There can be {jobs.LIMITS_MAX} limits",
    ],
    "internals/leader_load.md": [
        f"| known missing replicas | {re_replication.LACKS_SHARED:,}, and {re_replication.LACKS_PER_TARGET_MIN} per",
        f"| target registrations | {group_commit.REGISTRATIONS_QUEUED_MAX} may wait",
        f"| leases | {fair_share.LEASES_MAX:,} in all; {b.LEASES_PER_SESSION_MAX:,} of each kind",
        f"| heartbeats and session renewals | {HEARTBEATS_PER_S} and {peer_pace.RENEWALS_PER_S} per second",
        f"| a log entry | [{b.ENTRY_ITEMS_MAX} names",
        (
            f"| removing files | {background_plan._ORPHANS_PER_ROUND:,} small files, "
            f"and {background_plan._ITEMS_PER_TASK:,} other files"
        ),
        f"| deleting chunks | {target_table.GARBAGE_WINDOW_MAX:,} orders",
        f"| the log in memory | {size(b.LOG_BYTES_MAX)}",
    ],
    "internals/raft.md": [
        f"An entry has at most {b.ENTRY_ITEMS_MAX} items",
        f"keeps only its newest {BOUNDS.ranges_max} ranges",
        (
            f"| {b.STORE_FULL_PERCENT} % of the limit are used, or the leader's disk has less than "
            f"{size(b.DISK_RESERVE_BYTES)} free"
        ),
    ],
    "internals/readers.md": [
        f"| {b.LEASES_PER_SESSION_MAX:,} directory leases per session |",
        f"| {directory_leases.BUSY_MAX} inodes of a directory",
    ],
    "internals/space.md": [
        f"has a target that is {b.TRASH_YIELDS_PERCENT} % full",
        f"bring it down to {b.TRASH_YIELDED_PERCENT} %",
        f"before writes are refused, at {b.TARGET_FULL_PERCENT} %",
        f"once a target is {b.DELAY_YIELDS_PERCENT} % full",
    ],
}


@pytest.mark.parametrize("page", STATED)
def test_stated_limits_are_those_of_the_code(page):
    text = " ".join((DOCS / page).read_text().split())
    assert not [one for one in STATED[page] if not re.search(rf"(?<![\d,.]){re.escape(one)}(?!,?\d)", text)]


@pytest.mark.parametrize(
    ("page", "heading"), [("reference/posix.md", "Limits"), ("internals/leader_load.md", "What is bounded")]
)
def test_table_of_limits_has_no_unchecked_row(page, heading):
    section = (DOCS / page).read_text().partition(f"\n## {heading}\n")[2].partition("\n## ")[0]
    rows = [row for row in section.splitlines() if re.match(r"\|[^|]*\|[^|]*\d", row)]
    assert rows
    assert not [row for row in rows if not row.startswith(tuple(STATED[page]))], "add these to STATED"


def test_each_limit_names_tests_that_exist():
    tables = (TESTS / "unit/documented_limits.md").read_text().partition("\n|")[2]
    names = re.findall(r"`((?:\w+/)*test_\w+(?:\.py|\*)?)`", tables)
    assert names
    for name in names:
        if name.endswith(".py"):
            functions = (ast.FunctionDef, ast.AsyncFunctionDef)
            tests = [one.name for one in ast.parse((TESTS / name).read_text()).body if isinstance(one, functions)]
        else:
            assert fnmatch.filter(tests, name), name
