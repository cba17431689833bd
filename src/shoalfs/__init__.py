"""shoalfs: a POSIX parallel filesystem for machine-learning clusters.

Programs need no library to use a mount. This package adds a client that works without one, and calls that POSIX lacks:

>>> import shoalfs
>>> with shoalfs.connect() as client:
...     client.write("/hello.txt", b"hello")
...     client.read("/hello.txt")
b'hello'

- :func:`connect` and :func:`connect_async` open a client, for threads or for trio.
- :func:`publish` and :func:`latest_checkpoint` keep checkpoints whole or absent.
- :func:`open_dataset` reads a frozen version of a data set.
- :func:`changes` and :func:`arrivals` read the change log.
- ``shoalfs.fsspec``, ``.torch``, ``.torch_checkpoint``, ``.transformers`` and ``.tensorflow`` adapt the client to those
  libraries.

The examples in these docstrings assume one cluster, mounted at /mnt/shoal.

The code lives in the checkout's top-level folders (``fs``, ``mds``, ``chunkserver`` and so on); the links beside this
file make them ``shoalfs.fs`` and so on. Import them by that name only.
"""

from importlib import import_module
from typing import TYPE_CHECKING, Any, Final

from shoalfs.version import __version__

if TYPE_CHECKING:
    from shoalfs.client.change_log import ChangesLostError, arrivals, changes
    from shoalfs.client.client import AsyncClient
    from shoalfs.client.connect import connect_async
    from shoalfs.client.publishing import latest_checkpoint, publish
    from shoalfs.client.shared import Budget
    from shoalfs.client.sync_client import Client, connect
    from shoalfs.datasets.version import open_dataset

__all__ = [
    "AsyncClient",
    "Budget",
    "ChangesLostError",
    "Client",
    "__version__",
    "arrivals",
    "changes",
    "connect",
    "connect_async",
    "latest_checkpoint",
    "open_dataset",
    "publish",
]

_MODULES: Final = {
    "AsyncClient": "client.client",
    "Budget": "client.shared",
    "ChangesLostError": "client.change_log",
    "Client": "client.sync_client",
    "arrivals": "client.change_log",
    "changes": "client.change_log",
    "connect": "client.sync_client",
    "connect_async": "client.connect",
    "latest_checkpoint": "client.publishing",
    "open_dataset": "datasets.version",
    "publish": "client.publishing",
}


def __getattr__(name: str) -> Any:
    """Programs that only need the version do not wait for the client's modules."""
    if name in _MODULES:
        return getattr(import_module(f"shoalfs.{_MODULES[name]}"), name)
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
