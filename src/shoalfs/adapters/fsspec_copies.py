"""Keeps the copies that fsspec makes as private as their sources. It copies a tree name by name, from the top down."""

import os
import stat
from collections.abc import Sequence
from contextlib import suppress

from shoalfs.client import private_copies
from shoalfs.client.client import AsyncClient
from shoalfs.client.permissions import Permissions
from shoalfs.client.sync_client import Client, run_with


class PrivateDirectories:
    """The private directories of one call's source whose targets existed, and admit more users.

    Others may depend on such a target, so it stays as it is, and what is copied into it is closed instead.
    """

    def __init__(self) -> None:
        self._limits: dict[str, Permissions] = {}

    def limits_for(self, source: str) -> list[Permissions]:
        return [limit for directory, limit in self._limits.items() if source.startswith(directory)]

    def add(self, source: str, permissions: Permissions, of_target: Permissions) -> None:
        if not of_target.is_within(permissions):
            self._limits[os.path.join(source, "")] = permissions.for_contents()


def permissions_at(client: Client, path: str) -> Permissions:
    return run_with(client, lambda files: private_copies.permissions_at(files, path))


def make_directory(client: Client, path: str, sources: Sequence[Permissions]) -> None:
    run_with(client, lambda files: private_copies.make_directory(files, path, sources))


def prepare_file(client: Client, path: str, sources: Sequence[Permissions]) -> None:
    """If a source is private, create or close the file that will get its bytes."""

    async def prepare(files: AsyncClient) -> None:
        await (await private_copies.open_copy(files, path, sources)).aclose()

    if any(one.is_private for one in sources):
        run_with(client, prepare)


def prepare_local(path: str, sources: Sequence[Permissions]) -> None:
    """The same for a file or directory of this machine. The copy of a private one is for its owner alone."""
    if not any(one.is_private for one in sources):
        return
    os.makedirs(os.path.dirname(os.path.abspath(path.rstrip("/") or "/")), exist_ok=True)
    if stat.S_ISDIR(sources[0].mode):
        with suppress(FileExistsError):
            os.mkdir(path, 0o700)
    elif not os.path.exists(path):
        os.close(os.open(path, os.O_WRONLY | os.O_CREAT, 0o600))
    elif os.path.isfile(path) and not all(map(private_copies.local_permissions(path).is_within, sources)):
        os.chmod(path, stat.S_IMODE(os.stat(path).st_mode) & ~0o77)
