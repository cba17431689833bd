"""Repairs of where files count, of usage and of quotas. Pure."""

from collections import Counter

from shoalfs.base.ids import InodeId
from shoalfs.mds.check.repair_view import Change, View, gone
from shoalfs.mds.messages import Account, AccountKind, Finding, Usage
from shoalfs.mds.model import usage
from shoalfs.mds.store import keys, records


def links(view: View, finding: Finding) -> Change:
    """Make the file's parent and its rows ``H`` those of its names."""
    inode = view.inode(finding.ino)
    if inode is None or inode.is_dir or not (names := Counter(name.parent for name in view.names(inode.ino))):
        return gone()
    change = view.set_inode(f"count it in the usage of directory {min(names)}", inode, parent=min(names), is_held=False)
    wanted = {keys.links(inode.ino, ino): count for ino, count in names.items() if names.total() > 1}
    for key in [key for key, _ in view.txn.range(*keys.under(b"H", inode.ino)) if key not in wanted]:
        view.drop(change, key)
    for key, count in wanted.items():
        if view.txn.get(key) != (value := records.LINKS.encode(records.Links(count))):
            view.put(change, key, value)
    return change


def sums(view: View, finding: Finding) -> Change:
    """Adds the difference (`mds/check/usage.py`)."""
    if (account := _account(finding, b"V")) is None:
        return gone()
    size_bytes, files, directories = view.usage(finding.key)
    said = usage.load(view.txn, finding.key)
    more = Usage(size_bytes - said.size_bytes, files - said.files, directories - said.directories)
    if more == usage.NOTHING:
        return gone()
    text = f"{more.size_bytes:+d} bytes, {more.files:+d} files, {more.directories:+d} directories"
    return Change(f"correct the usage of {usage.named(finding.key)} by {text}", usage=[(account, more)])


def quota(view: View, finding: Finding) -> Change:
    account = _account(finding, b"W")
    found = None if account is None else records.QUOTA.load(view.txn, finding.key)
    if account is None or found is None:
        return gone()
    inode = view.inode(InodeId(account.id))
    if account.kind is AccountKind.DIRECTORY and (inode is None or not inode.is_dir):
        change = Change(f"remove the quota of {usage.named(finding.key)}, which does not exist")
        view.drop(change, finding.key)
        return change
    key = keys.usage(account.kind, account.id)
    if usage.brought_up(found, usage.load(view.txn, key), 0) is found:
        return gone()
    return Change(f"make the grace period of {usage.named(key)} match its usage", usage=[(account, usage.NOTHING)])


def _account(finding: Finding, prefix: bytes) -> Account | None:
    """None: the finding has no such key."""
    key = finding.key
    if len(key) != len(usage.of_directory(0)) or key[:1] != prefix or key[1] not in tuple(AccountKind):
        return None
    kind, number = keys.account_of(key)
    return Account(AccountKind(kind), number)
