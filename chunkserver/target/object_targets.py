"""The targets of a server that are in object stores: what has to be remembered between two attempts to open one.

Such a target has a directory, too, but it may be lost. So none of the rules for missing disks (target_locations.py) are
for it. Instead another server may have it (chunkserver/objects/ownership.py).
"""

import os

import trio

from shoalfs.chunkserver.objects.bucket import StoreAway
from shoalfs.chunkserver.objects.location import ObjectLocation
from shoalfs.chunkserver.objects.obstore_bucket import ObstoreBucket
from shoalfs.chunkserver.objects.opening import ObjectTarget


class ObjectTargets:
    """This server's targets in object stores. ``node`` is its name, for the others that may serve the same buckets."""

    def __init__(self, node: str) -> None:
        self._node = node
        self._known: dict[str, tuple[ObjectLocation, ObjectTarget]] = {}  # by the path of their directory
        self._asking = trio.CapacityLimiter(8)

    def at(self, path: str, location: ObjectLocation) -> ObjectTarget:
        """Return the target for a directory and a location, the same one at each attempt.

        Raises UserError if obstore is not installed, OSError if the directory cannot be made.
        """
        os.makedirs(path, mode=0o700, exist_ok=True)
        if path not in self._known or self._known[path][0] != location:  # an operator has corrected it
            target = ObjectTarget(ObstoreBucket(location), self._node, compresses=bool(location.compression))
            self._known[path] = location, target
        return self._known[path][1]

    def uuid(self, path: str) -> bytes:
        """The uuid of a target that this server has tried to open."""
        return self._known[path][1].uuid

    async def is_free(self, path: str, location: ObjectLocation) -> str:
        """Why the target cannot be opened now; empty if it may be. The store may take long to answer."""

        def ask() -> None:
            self.at(path, location).check_free(path)

        try:
            await trio.to_thread.run_sync(ask, abandon_on_cancel=True, limiter=self._asking)
        except StoreAway as error:
            return str(error)
        return ""
