"""Compares two snapshots of an in-process state machine, as the leader does."""

from shoalfs.mds import messages as m
from shoalfs.mds.query.differences import Step


def differences(md, old, new, between=lambda: None, wrap=lambda txn: txn):
    """``between`` is called after each step, and ``wrap`` with each transaction."""
    left, items = m.Comparison(old.generation if old else 0, new.generation), []
    for _ in range(100_000):
        with md.store.read() as txn:
            step = Step(wrap(txn), md.machine.history, left)
            left, unindexed = step.run()
        items += step.items
        if unindexed is not None:
            md.do(unindexed, session=0)
        if left.after is None and not left.unlisted:
            return items
        between()
    raise AssertionError(f"the comparison does not end: {left}")
