"""Has a metadata node append the requests of writers to a file. See `bench/commits/recording.py`."""

import os
import sys


def note(owner: type, method: str) -> None:
    import msgspec  # other processes need none of this

    answer = getattr(owner, method)

    def noting(self, first, request, *more):
        with open(os.environ["REQUESTS_FILE"], "a") as file:
            print(type(request).__name__, msgspec.msgpack.encode(request).hex(), file=file)
        return answer(self, first, request, *more)

    setattr(owner, method, noting)


if "mds" in sys.orig_argv:
    from shoalfs.mds.leader.service import MdsService
    from shoalfs.mds.leader.write_leases import WriteLeases

    note(MdsService, "_mutate")
    note(MdsService, "_release")
    note(WriteLeases, "lease_write")
