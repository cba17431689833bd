"""`shoal dump`: all metadata as JSON lines, as of one moment."""

import sys
from functools import partial
from pathlib import Path
from typing import Annotated, BinaryIO

import typer

from shoalfs.base.errors import UserError
from shoalfs.base.filesystems import FIRST
from shoalfs.cli.filesystems import safeguards
from shoalfs.cli.options import ClusterOptions
from shoalfs.cli.readable import size
from shoalfs.host import filesystems, typed_paths
from shoalfs.host.connection import Operator, Reach, call
from shoalfs.mds.messages import OPEN_DUMP, READ_DUMP, OpenDump, ReadDump
from shoalfs.process.new_file import new_file
from shoalfs.process.progress import BYTES, Meter, say


def dump(
    cluster: ClusterOptions,
    file: Annotated[str, typer.Argument(metavar="FILE", help="File to write; -: standard output.")],
) -> None:
    """Back up all metadata: names, attributes, small files, and where the chunks of large files are. `shoal load`
    restores it. FILE appears when it is complete and on disk. Of several filesystems, each further one goes to
    FILE@NAME, unless --filesystem names one. The standard output takes only one."""
    typed_paths.check_local(file)
    if file == "-":
        call(reach := cluster.locate(), partial(fetch, into=sys.stdout.buffer))
        if not safeguards.is_narrowed(cluster) and (others := _others(reach)):
            say(f"warning: this dump lacks the filesystems {', '.join(others)}: name a FILE, or each with --filesystem")
        return

    def write(reach: Reach, name: str) -> None:
        path = Path(f"{file}@{name}" if reach.filesystem and not safeguards.is_narrowed(cluster) else file)
        try:
            with new_file(path.parent, path.name) as new:
                size_bytes = call(reach, partial(fetch, into=new.file))
                new.finish(path)
        except OSError as error:
            raise UserError(f"dump: {path}: {error.strerror}") from error
        say(f"{safeguards.prefix(name)}{path}: {size(size_bytes)}")

    safeguards.for_each(cluster, write)


def _others(own: Reach) -> list[str]:
    names = [FIRST, *filesystems.last_table_of(own.config).ready] if own.config else []
    return [name for name in names if name != (own.filesystem or FIRST)]


async def fetch(operator: Operator, into: BinaryIO) -> int:
    """Write a dump to ``into`` and return its size in bytes. Raises ShoalError; then the written part is useless."""
    offer = (await operator.leader.call(OPEN_DUMP, OpenDump())).body
    if offer.unrecorded:
        say(
            f"warning: the cluster keeps no replaced chunks for this dump: {offer.unrecorded}: "
            "repeat it later, or run `shoal gc hold`"
        )
    eof = False
    with Meter("dumping", BYTES) as meter:  # its size is known only at its end
        while not eof:
            reply = await operator.leader.call(READ_DUMP, ReadDump(offer.number, meter.done))
            into.write(reply.payload)
            meter.advance(len(reply.payload))
            eof = reply.body.eof
    into.flush()
    return meter.done
