"""A process that runs workloads for the one that started it: ``python -m shoalfs.cli.bench.rank``, in their directory.

They talk in lines of JSON on stdin and stdout. For each workload there are three orders, each with an answer: prepare;
work; here are the amounts of all ranks, so check. An answer that is a string is a failure, and the last. The process
ends with its stdin, so it does not outlive its parent by more than one workload.
"""

import errno
import json
import os
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from shoalfs.cli.bench import workloads
from shoalfs.cli.bench.workloads import Rank, Workload, WrongBytes


def _answer(value: object) -> None:
    print(json.dumps(value), flush=True)


def _order() -> Any:
    return json.loads(sys.stdin.readline() or sys.exit())


def serve(find: Callable[[str], Callable[..., Workload]]) -> None:
    """Carry out the parent's orders: prepare a workload, run it, clean up, and so on.

    ``find`` gives a workload by its name. An order to prepare has that name, the :class:`Rank` and the arguments. The
    answer to the order to work has the monotonic times of its start and end, and the amount.
    """
    while True:
        name, rank, arguments = _order()
        steps = find(name)(Rank(*rank), **arguments)
        next(steps)
        _answer([])
        _order()
        began_s = time.monotonic()
        amount = next(steps)
        _answer([began_s, time.monotonic(), amount])
        with suppress(StopIteration):
            steps.send(_order())
        _answer([])


def main() -> None:
    try:
        serve(lambda name: getattr(workloads, name))
    except BrokenPipeError:
        os._exit(1)  # the parent has gone, and nothing can be flushed
    except WrongBytes as error:
        _answer(f"{error}: the filesystem has lost or changed data: report that to its operator")
    except OSError as error:
        where = "" if error.filename is None else f"{os.fsdecode(error.filename)}: "
        advice = ": lower --size" if error.errno in (errno.ENOSPC, errno.EDQUOT, errno.EFBIG) else ""
        _answer(where + (error.strerror or str(error)) + advice)


if __name__ == "__main__":
    main()
