"""What a backup has besides the files: quotas, and the attributes of its top directory, which restic leaves out."""

import os
import stat
from typing import Final

import msgspec

from shoalfs.base.errors import PosixError, ShoalError
from shoalfs.cli.commands.quotas.accounts import names_of
from shoalfs.cli.commands.snapshots.backup_survey import Survey
from shoalfs.host.connection import Operator
from shoalfs.mds.client.quotas import QuotaClient
from shoalfs.mds.messages import ACL_DEFAULT, Account, AccountKind, Limits
from shoalfs.transfer.entries import Entry, is_copied
from shoalfs.transfer.local import LocalTree

FILE: Final = ".shoal-backup.json"


class SavedQuota(msgspec.Struct, frozen=True):
    """The quota of the directory at ``path`` below the top, or of the user or group ``id``.

    ``limits``: as in Limits.
    """

    kind: AccountKind
    limits: dict[str, int | None]
    path: bytes = b""
    id: int = 0
    evict_above_bytes: int = 0


class Settings(msgspec.Struct, frozen=True):
    """Stored as JSON: fields are only ever added."""

    mode: int
    uid: int
    gid: int
    mtime_ns: int
    xattrs: list[tuple[bytes, bytes]]
    quotas: list[SavedQuota]
    survey: Survey = msgspec.field(default_factory=Survey)
    snapshot: str = ""  # its name, by which a run recognises its backup


def decode(data: bytes) -> Settings:
    """Decode the settings in a backup. Raises ShoalError."""
    try:
        return msgspec.json.decode(data, type=Settings)
    except (msgspec.DecodeError, RecursionError) as error:
        raise ShoalError(f"backup: its {FILE} is damaged ({error}): use `restic restore`, or another --id") from error


async def quotas_below(operator: Operator, directory: bytes) -> list[SavedQuota]:
    """Return the quotas to save with a directory. Those of users and groups belong to the whole filesystem.

    Raises ShoalError.
    """
    found, prefix = [], directory.rstrip(b"/") + b"/"
    quotas = [status async for status in QuotaClient(operator.leader).all()]
    names = await names_of(operator, [one.account for one in quotas if one.account.kind is AccountKind.DIRECTORY])
    for status in quotas:
        assert status.quota is not None
        account, limits = status.account, msgspec.structs.asdict(status.quota.limits)
        if account.kind is not AccountKind.DIRECTORY:
            found += [SavedQuota(account.kind, limits, id=account.id)] if directory == b"/" else []
        elif account in names and (path := os.fsencode(names[account]).rstrip(b"/") + b"/").startswith(prefix):
            found.append(SavedQuota(account.kind, limits, path[len(prefix) :], 0, status.quota.evict_above_bytes))
    return found


def of_snapshot(point: str, name: str, quotas: list[SavedQuota], survey: Survey) -> Settings:
    """Collect the settings of the snapshot that is mounted at ``point``. Raises OSError."""
    top = os.stat(point)
    present = [one for one in quotas if os.path.isdir(os.path.join(os.fsencode(point), one.path))]
    xattrs = [(one, os.getxattr(point, one)) for one in map(os.fsencode, os.listxattr(point)) if is_copied(one)]
    return Settings(stat.S_IMODE(top.st_mode), top.st_uid, top.st_gid, top.st_mtime_ns, xattrs, present, survey, name)


async def apply_to_top(settings: Settings, target: str, *, is_filled: bool) -> None:
    """Give the target's own directory its saved attributes.

    Until it is filled it has no default ACL, which the files would inherit. Raises OSError.
    """
    tree, xattrs = LocalTree(target), {name: one for name, one in settings.xattrs if is_filled or name != ACL_DEFAULT}
    tree.exact = is_copied
    mode, owner = stat.S_IFDIR | settings.mode, (settings.uid, settings.gid)
    await tree.set_attributes(Entry(b"", mode, 0, settings.mtime_ns, owner, xattrs=xattrs))
    await tree.flush()


async def set_quotas(operator: Operator, settings: Settings, directory: bytes) -> list[str]:
    """Set the saved quotas, and return what has failed. Users and groups get theirs only in a restore of the root."""
    quotas, failures = QuotaClient(operator.leader), []
    for one in settings.quotas:
        which = directory + b"/" + one.path if one.kind is AccountKind.DIRECTORY else Account(one.kind, one.id)
        if isinstance(which, Account) and directory != b"/":
            continue
        try:
            limits = msgspec.convert([one.limits.get(name) for name in Limits.__struct_fields__], Limits)
            if one.evict_above_bytes:
                await quotas.set_scratch(which, is_scratch=True, evict_above_bytes=one.evict_above_bytes)
            await quotas.set(which, limits)
        except (PosixError, msgspec.ValidationError) as error:
            failures.append(f"the quota of {one.kind.name.lower()} {os.fsdecode(one.path) or one.id}: {error}")
    return failures
