"""FrozenFileSystem: shoal-dataset://NAME:TAG/PATH for fsspec."""

import errno
import os
import re
import stat
from functools import cache, partial
from typing import Any, Final, NoReturn

from shoalfs.adapters.clients import missing
from shoalfs.client.connect import Target
from shoalfs.client.left_out import warn_of_links
from shoalfs.datasets.manifest import LEADS_NOWHERE
from shoalfs.datasets.version import Version, open_dataset

try:
    from fsspec import AbstractFileSystem
    from fsspec.spec import AbstractBufferedFile
except ImportError as error:
    raise missing("fsspec", "'shoalfs[fsspec]'") from error

_PATH: Final = re.compile(r"([^:@]*[^/]*)/?(.*)", re.DOTALL)


class FrozenFileSystem(AbstractFileSystem):
    """Frozen versions of data sets for fsspec, read-only, under ``shoal-dataset://NAME:TAG/PATH``.

    The arguments are those of :func:`shoalfs.connect`. An instance looks each tag up once. As in ShoalFileSystem, only
    a missing name counts as missing: other errors are raised.

    After `shoal dataset create images:v1 ./images`:

    >>> import fsspec
    >>> with fsspec.open("shoal-dataset://images:v1/train/cat/1.jpg") as file:
    ...     file.read()
    b'meow'
    """

    protocol = "shoal-dataset"

    def __init__(
        self, target: Target = None, root: str = "", config: str | None = None, state: str | None = None, **options: Any
    ) -> None:
        super().__init__(**options)
        self._version = cache(partial(open_dataset, target=target, root=root, config=config, state=state))

    def _split(self, path: str) -> tuple[Version, str]:
        found = _PATH.fullmatch(self._strip_protocol(path))
        assert found is not None, "every text matches"
        return self._version(found[1]), found[2]

    def info(self, path: str, **kwargs: Any) -> dict[str, Any]:
        version, inside = self._split(path)
        row = version.stat(inside)
        kind = "directory" if stat.S_ISDIR(row.mode) else "file"
        return {"name": self._strip_protocol(path), "size": row.size_bytes, "type": kind, "sha256": row.sha256.hex()}

    def _kind(self, path: str) -> str | None:
        self._split(path)  # a missing version is an error
        try:
            return str(self.info(path)["type"])
        except OSError as error:
            if error.errno not in LEADS_NOWHERE:
                raise
            return None

    def exists(self, path: str, **kwargs: Any) -> bool:
        return self._kind(path) is not None

    def isfile(self, path: str) -> bool:
        return self._kind(path) == "file"

    def isdir(self, path: str) -> bool:
        return self._kind(path) == "directory"

    def ls(self, path: str, detail: bool = True, **kwargs: Any) -> list[Any]:
        """Symlinks that lead to no file are of type other, so that nothing goes round in circles."""
        (version, inside), path = self._split(path), self._strip_protocol(path)
        names = [path] if self.isfile(path) else [f"{path}/{name}" for name in version.listdir(inside)]
        if not detail:
            return names
        infos = list(map(self._listed, names))
        if kwargs.get("descends") and (links := [info["name"] for info in infos if info["type"] == "other"]):
            warn_of_links(links[0], len(links))
        return infos

    def _listed(self, path: str) -> dict[str, Any]:
        version, inside = self._split(path)
        if stat.S_ISLNK(version.stat(inside, follow_symlinks=False).mode) and not self.isfile(path):
            return {"name": path, "size": 0, "type": "other"}
        return self.info(path)

    def walk(self, path: str, maxdepth: int | None = None, *args: Any, **kwargs: Any) -> Any:
        self._split(path)  # fsspec would take its error for an empty directory
        kwargs["descends"] = maxdepth != 1  # for ls
        return super().walk(path, maxdepth, *args, **kwargs)

    def cat_file(self, path: str, start: int | None = None, end: int | None = None, **kwargs: Any) -> bytes:
        version, inside = self._split(path)
        return version.read(inside, start, end)

    def _open(self, path: str, mode: str = "rb", **kwargs: Any) -> Any:
        if mode != "rb":
            self._refuse(path)
        if self.isdir(path):
            raise OSError(errno.EISDIR, os.strerror(errno.EISDIR), path)
        return _File(self, path, mode, **kwargs)

    def _refuse(self, path: str, *args: Any, **kwargs: Any) -> NoReturn:
        raise OSError(errno.EROFS, "a version of a data set never changes", path)

    mkdir = makedirs = rmdir = rm_file = cp_file = _refuse


class _File(AbstractBufferedFile):
    def _fetch_range(self, start: int, end: int) -> Any:
        return self.fs.cat_file(self.path, start, end)
