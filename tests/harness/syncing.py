"""`shoal sync` in this process, and small sources for it."""

import io
import os
import tarfile
from unittest.mock import patch

from shoalfs.transfer import local, places
from shoalfs.transfer.report import Options, Report
from shoalfs.transfer.sync import sync


async def run(source, target, access=None, report=None, **given):
    report, options, access = report or Report(), Options(**given), access or places.Access()
    with patch.object(local, "syncfs"):  # it would wait for what other tests have written
        async with places.opened([str(source)], access, str(target), access, options, report) as trees:
            await sync(*trees, options, report)
    return report


def packed(*members):
    """Of (name, bytes) and (name, type, link)."""
    with io.BytesIO() as file:
        with tarfile.open(fileobj=file, mode="w") as archive:
            for name, *rest in members:
                info = tarfile.TarInfo(name)
                info.mode = 0o4755
                info.size, info.type, info.linkname = (0, *rest) if rest[1:] else (len(rest[0]), tarfile.REGTYPE, "")
                archive.addfile(info, io.BytesIO(rest[0]))
        return file.getvalue()


def fill(top, *names):
    for name in names:
        (top / name).parent.mkdir(parents=True, exist_ok=True)
        (top / name).write_text(name)
    return top


def files(top):
    return {str(path.relative_to(top)) for path in top.rglob("*") if path.is_file()}


def once_listed(monkeypatch, top, change):
    """Call ``change`` when ``top`` has been listed, and nothing of it is copied yet."""
    scan = local.LocalTree.scan

    async def changing(tree, wanted):
        pages = [page async for page in scan(tree, wanted)]
        if tree._top == os.fsencode(top):
            change()
        for page in pages:
            yield page

    monkeypatch.setattr(local.LocalTree, "scan", changing)
