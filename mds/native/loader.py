"""Imports the extension. ``extension`` is None on a machine without it."""

from typing import Final, cast

from shoalfs.mds.native.interface import Extension
from shoalfs.transport.native import loading

extension: Final = cast("Extension | None", loading.load("shoalfs.mds.native._listings", Extension)[0])
