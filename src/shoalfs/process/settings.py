"""Settings: the configuration of a running process, which SIGHUP reloads.

A reload takes all keys in RELOADED, or none. Other keys keep the values with which the process was started.
"""

import logging
import os
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Final, Literal

from msgspec.structs import replace

from shoalfs.base.errors import UserError
from shoalfs.process import filesystem_config
from shoalfs.process.config import RELOADED, TAKEN_ONCE, Config, HostPort, by_key, load

log: Final = logging.getLogger("shoal.process.settings")

Role = Literal["mds", "chunkserver", "mount"]
ROLES: Final[tuple[Role, ...]] = ("mds", "chunkserver", "mount")


class Settings:
    """Holds a process's configuration, and tells its parts of each reload.

    ``role`` names the table of this process. ``path`` and ``overrides`` are those of :func:`load`, and it raises the
    same. ``config``: the values in force. ``refusal``: why the last reload changed nothing; empty if it succeeded.
    """

    def __init__(self, role: Role, path: str | None, overrides: Mapping[str, object] | None = None) -> None:
        self.role = role
        self.config = load(path, overrides)
        self.refusal = ""
        self._path = path
        self._overrides = overrides
        self._followers: list[Callable[[Config], None]] = []

    @property
    def metrics(self) -> HostPort:
        address: HostPort = getattr(self.config, self.role).metrics
        return address

    @contextmanager
    def followed_by(self, apply: Callable[[Config], None]) -> Iterator[None]:
        """Call ``apply`` now, and after each reload while the block runs. It must not fail."""
        apply(self.config)
        self._followers.append(apply)
        try:
            yield
        finally:
            self._followers.remove(apply)

    def reload(self) -> None:
        """Read the file again, and log what follows from it. Raises nothing."""
        try:
            wanted = by_key(self._read())
        except UserError as error:
            self.refusal = str(error)
            log.error("not reloaded, the old configuration stays: %s", error)
            return
        self.refusal = ""
        of_others = tuple(f"{role}." for role in ROLES if role != self.role)
        changed = {
            key for key, old in by_key(self.config).items() if wanted[key] != old and not key.startswith(of_others)
        }
        taken = sorted(changed & RELOADED)
        for key in taken:
            table, name = key.split(".")
            self.config = replace(self.config, **{table: replace(getattr(self.config, table), **{name: wanted[key]})})
        for apply in self._followers:
            apply(self.config)
        if later := changed - RELOADED - TAKEN_ONCE:
            log.warning("changed, but in force only after a restart: %s", ", ".join(sorted(later)))
        if never := changed & TAKEN_ONCE:
            log.warning("changed, but used only when a cluster is created: %s", ", ".join(sorted(never)))
        log.info("reloaded: %s", ", ".join(f"{key} = {wanted[key]}" for key in taken) or "no new value")

    def _read(self) -> Config:
        """Read the configuration again. Raises UserError, also for TLS files with which the process could not start."""
        from shoalfs.transport.carriers.tls import TlsContexts  # imports trio, which `shoal --help` does not need

        # A pipe has already been read, or would block.
        if self._path is not None and not os.path.isfile(filesystem_config.split(self._path)[0]):
            raise UserError(f"configuration: {self._path}: missing, or not a regular file: put the file there")
        config = load(self._path, self._overrides)
        if config.tls.paths is not None:
            TlsContexts(config.tls.paths)
        return config
