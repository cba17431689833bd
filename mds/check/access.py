"""The invariants of realms and grants (mds/model/access). Pure."""

from collections.abc import Iterator

from shoalfs.base.errors import DamagedRecord
from shoalfs.base.ids import ROOT_INODE, InodeId
from shoalfs.mds.check.findings import Findings
from shoalfs.mds.messages import Inode
from shoalfs.mds.messages.grants import PERMIT_KEY_BYTES, GrantPolicy
from shoalfs.mds.model.access import realm
from shoalfs.mds.store import keys, records
from shoalfs.mds.store.txn import ReadTxn


def check_realm(txn: ReadTxn, inode: Inode, parents: list[InodeId], findings: Findings) -> None:
    """The inode is the root of a realm, or has that of its directories. While one is being marked, it may still have
    the realm of a directory further up."""
    if realm.is_root(inode) and inode.is_dir:
        return
    if inode.is_marked:
        findings.add("wrong-realm", inode.ino, "it is marked, and is not the root of a realm")
        return
    for parent in set(parents):
        directory = _load(txn, parent)
        if directory is not None and directory.realm != inode.realm and not _is_to_be_marked(txn, directory, inode):
            findings.add("wrong-realm", inode.ino, f"it is in realm {inode.realm}, its directory in {directory.realm}")
            return


def _is_to_be_marked(txn: ReadTxn, directory: Inode, inode: Inode) -> bool:
    root = _load(txn, directory.realm)
    try:
        around = {0, *realm.enclosing(txn, directory.realm)}
    except DamagedRecord:
        return True  # reported as an inode
    return root is not None and not root.is_marked and inode.realm in around


def check_grants(txn: ReadTxn, findings: Findings) -> Iterator[None]:
    """The policy has a key and has counted each grant, whose directory, if it still exists, is a marked realm."""
    policy = findings.load(records.GRANT_POLICY, txn, keys.GRANT_POLICY, InodeId(0)) or GrantPolicy()
    for key, value in findings.rows(txn, *keys.all_of(b"g"), InodeId(0)):
        held = findings.decoded(records.GRANTS, key, value, InodeId(0))
        for grant in () if held is None else held.grants:
            what = f"the grant of {key[1:]!r} for {grant.path!r}"
            root = _load(txn, grant.root)
            if not 0 < grant.serial <= policy.changes or len(policy.key) != PERMIT_KEY_BYTES:
                findings.add("wrong-grant", InodeId(0), f"{what} is not known to the policy", key)
            elif root is not None and root.ino != ROOT_INODE and not (realm.is_root(root) and root.is_marked):
                findings.add("wrong-grant", root.ino, f"{what} is of a directory that is no realm", key)
        yield


def _load(txn: ReadTxn, ino: InodeId) -> Inode | None:
    try:
        return records.INODE.load(txn, keys.inode(ino)) if 0 < ino <= keys.U64_MAX else None
    except DamagedRecord:
        return None  # reported as an inode
