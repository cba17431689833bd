"""`shoal publish`: makes a directory that many processes have written a checkpoint."""

from contextlib import nullcontext
from typing import Annotated

import typer

from shoalfs.base import values
from shoalfs.base.errors import UserError
from shoalfs.cli import readable
from shoalfs.cli.options import ClusterOptions, parsed, seconds_option
from shoalfs.cli.output import Format, OutputOption, print_json
from shoalfs.client import publishing
from shoalfs.client.checkpoints import WAIT_S
from shoalfs.client.sync_client import connect
from shoalfs.host.typed_paths import read_path
from shoalfs.process import umask
from shoalfs.process.progress import say


def publish(
    cluster: ClusterOptions,
    staged: Annotated[
        str, typer.Argument(metavar="STAGED", help="The directory that was written: in a mount, or shoal://PATH.")
    ],
    final: Annotated[str, typer.Argument(metavar="FINAL", help="Its new name, which must be free.")],
    keep: Annotated[
        int | None,
        typer.Option(min=1, metavar="COUNT", help="Remove all but the last COUNT that were published beside FINAL."),
    ] = None,
    expect_files: Annotated[
        str | None, typer.Option(metavar="COUNT", help="Refuse a directory with another number of files.")
    ] = None,
    wait: Annotated[
        float, seconds_option("--wait", 0, 86_400, "Seconds to wait for files that are open for writing.")
    ] = WAIT_S,
    output: OutputOption = Format.TABLE,
) -> None:
    """Make a directory durable, whichever machines wrote it, rename it, and point the symlink `latest` at it. Readers
    see all of it or nothing. After a failure the command may be repeated."""
    count = None if expect_files is None else parsed("publish: --expect-files", expect_files, values.count)
    if count == 0:
        raise UserError("publish: --expect-files 0: expected 1 or more")
    old, new = (read_path(text, follow=False, may_be_bare=False) for text in (staged, final))
    is_url = old.mount is None
    if is_url != (new.mount is None):
        raise UserError(f"publish: {staged}, {final}: name both in a mount, or both as shoal://PATH")
    cluster = cluster.at(old).at(new)
    with (
        umask.for_others(),
        connect(cluster.mds, config=cluster.config, state=cluster.state) if is_url else nullcontext() as client,
    ):
        paths = (old.path, new.path) if is_url else (staged, final)
        try:
            done = publishing.publish(*paths, keep=keep, expect_files=count, wait_s=wait, client=client)
        except ValueError as error:
            raise UserError(f"publish: {error}") from error
    if output is Format.JSON:
        print_json(done._asdict())
    else:
        removed = f"; removed {', '.join(done.removed)}" if done.removed else ""
        say(f"published {final}: {done.files} files, {readable.size(done.size_bytes)}{removed}")
