"""The commit at the end of a mount or client. Giving up loses data, so it goes on for as long as it makes progress."""

from collections.abc import Awaitable, Callable
from typing import Final

import trio

from shoalfs.fs.vfs.parts import Parts

STALL_S: Final = 60.0
STALLED: Final = f"writes are lost unless they were synced: the cluster took none for {STALL_S:g} s"
_LOOK_S: Final = 1.0


async def until_stalled[T](
    work: Callable[[], Awaitable[T]],
    backlog: Callable[[], tuple[int, ...]],
    progressed: Callable[[], None] = lambda: None,
) -> T | None:
    """Run ``work``.

    None: it was cancelled after STALL_S without progress. Progress is a new minimum of any part of the backlog, so
    retries do not count.
    """

    async def extend(limit: trio.CancelScope, least: tuple[int, ...]) -> None:
        while True:
            await trio.sleep(_LOOK_S)
            if (now := tuple(map(min, least, backlog(), strict=True))) != least:
                least, limit.deadline = now, trio.current_time() + STALL_S
                progressed()

    result = None
    async with trio.open_nursery() as nursery:
        nursery.cancel_scope.deadline = trio.current_time() + STALL_S
        nursery.start_soon(extend, nursery.cancel_scope, backlog())
        result = await work()
        nursery.cancel_scope.cancel()
    return result


async def commit_until_stalled(parts: Parts, progressed: Callable[[], None] = lambda: None) -> str:
    """Commit everything while that makes progress. Returns the first loss; empty if everything is on disk."""
    lost = await until_stalled(parts.commit_all, parts.backlog, progressed)
    return STALLED if lost is None else next(iter(lost), "")
