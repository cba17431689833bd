"""The operations of the state machine, one in each module: ``operation(txn, context, request) -> reply``.

An operation depends on its arguments only, not on a clock or random numbers. It raises a ShoalError only before its
first write, so a refused operation has changed nothing. DamagedRecord is the exception: any read can raise it, and it
undoes the whole transaction.

Pure: all of its modules.
"""
