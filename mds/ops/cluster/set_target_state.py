"""SET_TARGET_STATE: declare a target down, drain it, take it out, or resume it."""

import errno

import msgspec

from shoalfs.base.errors import PosixError
from shoalfs.mds.cluster import map_store
from shoalfs.mds.messages import MapChanged, SetTargetState, Target, TargetState
from shoalfs.mds.store.context import Context
from shoalfs.mds.store.txn import Txn

_UP, _DOWN, _DRAINING = TargetState.UP, TargetState.DOWN, TargetState.DRAINING
_OUT, _SYNCING = TargetState.OUT, TargetState.SYNCING
_ALLOWED = {
    _UP: frozenset({_DOWN, _DRAINING, _OUT}),
    _DOWN: frozenset({_OUT}),
    _DRAINING: frozenset({_UP, _SYNCING, _DOWN, _OUT}),
    _OUT: frozenset({_DOWN, _SYNCING}),
    _SYNCING: frozenset({_UP, _DOWN, _DRAINING, _OUT}),
}
"""For each state, where this operation may lead. A target that was down comes back only by registering, which gives it
a new epoch; then it is syncing first. An operator may resume one that is draining or out; if it does not respond, it is
declared down again. Draining a target that is down, and ending that, leaves it down (``Target.draining``)."""


def set_target_state(txn: Txn, context: Context, request: SetTargetState) -> MapChanged:
    """Change a target's state.

    Raises ENOENT for an unknown target and EINVAL for a change that is not allowed. Its present state is no change.
    Declaring a target down begins a new epoch, which makes its receipts invalid.
    """
    target = map_store.require_target(txn, request.target)
    map_epoch = map_store.load_epoch(txn)
    changed = _changed(target, request.state, context.now_ns)
    if changed == target:
        return MapChanged(map_epoch)
    map_store.store_target(txn, changed)
    map_store.store_epoch(txn, map_epoch + 1)
    return MapChanged(map_epoch + 1)


def _changed(target: Target, state: TargetState, now_ns: int) -> Target:
    """Return the target in its new state. Raises EINVAL for a change that is not allowed."""
    if state is target.state:
        return target
    if target.state is _DOWN and (state is _DRAINING or (state is _SYNCING and target.draining)):
        return msgspec.structs.replace(target, draining=state is _DRAINING)
    if target.state is _DOWN and state is _SYNCING:
        text = f"target {target.id} is down: start its chunkserver, then it is in service by itself"
        raise PosixError(errno.EINVAL, text)
    if state not in _ALLOWED[target.state]:
        raise PosixError(errno.EINVAL, f"target {target.id} is {target.state.name}: it cannot be {state.name}")
    return msgspec.structs.replace(
        target,
        state=state,
        epoch=target.epoch + (state is _DOWN),
        since_ns=now_ns,
        draining=state is _DOWN and target.state is _DRAINING,
    )
