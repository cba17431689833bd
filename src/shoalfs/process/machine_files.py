"""MachineFiles: what a machine that has joined a cluster keeps in ``cluster.directory``.

    ca.pem         the certificate of the cluster's authority
    authority.key  its key; on metadata machines only
    host.key       this machine's key; it stays when the certificate is renewed, so one rename renews
    host.pem       this machine's certificate
    nodes          the addresses of the metadata nodes, as last received; one in each line
    former_nodes   those that were in it before: a mount is known by the addresses with which it began
    node_hosts     of each metadata node that has several addresses: the host in ``nodes``, then all that it has
    more_addresses this machine's addresses after the first; one in each line
    moving         its old and its new first address, during `shoal cluster address`
    revoked        the holders that a chunkserver refuses, as last received; one in each line
    filesystems    the table of filesystems, as last received; only if there are several (process/filesystem_config.py)

All are for the owner of the directory alone, who runs the servers. Any process of the machine may replace a file.
"""

import os
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path

from shoalfs.base.errors import ForOperators, UserError
from shoalfs.base.user_files import TEXT_BYTES_MAX, read_up_to
from shoalfs.process.new_file import new_file
from shoalfs.transport.carriers.known_hosts import Hosts, KnownHosts


class MachineFiles:
    def __init__(self, directory: str | Path) -> None:
        self.directory = Path(directory)
        self.ca = self.directory / "ca.pem"
        self.authority_key = self.directory / "authority.key"
        self.key = self.directory / "host.key"
        self.cert = self.directory / "host.pem"
        self.nodes = self.directory / "nodes"
        self.former_nodes = self.directory / "former_nodes"
        self.node_hosts = self.directory / "node_hosts"
        self.more_addresses = self.directory / "more_addresses"
        self.moving = self.directory / "moving"
        self.revoked = self.directory / "revoked"
        self.filesystems = self.directory / "filesystems"

    @property
    def has_filesystems(self) -> bool:
        return os.path.exists(self.filesystems)

    def read(self, path: Path) -> bytes:
        """Read one of the files. Raises UserError."""
        try:
            with open(path, "rb", opener=self._open) as file:
                return read_up_to(file, TEXT_BYTES_MAX)
        except ValueError as error:
            raise UserError(f"{path}: {error}: `shoal cluster leave --force`, then join again") from error
        except PermissionError as error:
            raise ForOperators(f"{path}: {error.strerror}") from error
        except OSError as error:
            raise UserError(f"{path}: {error.strerror}: `shoal cluster leave --force`, then join again") from error

    def _open(self, path: str, flags: int) -> int:
        """Root follows no link of the servers' user, who would get what it leads to by :meth:`write_nodes`."""
        is_foreign = os.geteuid() == 0 and self.directory.stat().st_uid != 0
        return os.open(path, flags | (os.O_NOFOLLOW | os.O_NONBLOCK if is_foreign else 0))

    def read_lines(self, path: Path) -> tuple[str, ...]:
        """Read the lines of one of the files, of which only ``nodes`` must exist. Raises UserError."""
        if path != self.nodes and not path.exists():
            return ()
        return tuple(line for _, line in self.numbered_lines(path))

    def numbered_lines(self, path: Path) -> list[tuple[int, str]]:
        """Return a file's lines with their numbers: not empty ones, nor the comments of ``nodes``, which operators
        edit.

        Raises UserError.
        """
        lines = enumerate(map(str.strip, self.read(path).decode("utf-8-sig", "replace").splitlines()), 1)
        return [(number, line) for number, line in lines if line and not (path == self.nodes and line[0] == "#")]

    def write(self, path: Path, content: bytes) -> None:
        """Replace a file; it is on disk on return. Raises OSError."""
        with new_file(self.directory, path.name) as new:
            if os.geteuid() == 0:  # a mount of root writes what the servers' user must read
                owner = self.directory.stat()
                os.fchown(new.file.fileno(), owner.st_uid, owner.st_gid)
            new.file.write(content)
            new.finish(path)

    def write_lines(self, path: Path, lines: Iterable[str]) -> None:
        self.write(path, "".join(f"{line}\n" for line in lines).encode())

    def write_nodes(self, nodes: Sequence[str]) -> None:
        """Store the addresses of the metadata nodes, and remember those that are gone. Raises OSError, UserError."""
        if gone := set(self.read_lines(self.nodes) if self.nodes.is_file() else ()) - set(nodes):
            self.write_lines(self.former_nodes, sorted(gone.union(self.read_lines(self.former_nodes))))
        self.write_lines(self.nodes, nodes)

    def known_hosts(self) -> KnownHosts:
        """Read the further addresses of the metadata nodes. Raises UserError."""
        lines = map(str.split, self.read_lines(self.node_hosts))
        return KnownHosts({first: tuple(hosts) for first, *hosts in lines if hosts}, self.note_hosts)

    def note_hosts(self, changed: Mapping[str, Hosts]) -> None:
        """Store changed addresses of metadata nodes. Raises OSError, UserError."""
        before = self.known_hosts().by_first
        after = {first: hosts for first, hosts in {**before, **changed}.items() if hosts != (first,)}
        if after != before:
            self.write_lines(self.node_hosts, (" ".join((first, *hosts)) for first, hosts in sorted(after.items())))
