"""Mistakes of takeovers that have lost data. The random histories of takeover_world.py must find each."""

import inspect
from contextlib import asynccontextmanager, nullcontext

from shoalfs.fs.handover import requests, steps
from shoalfs.fs.pending.closing.closing import Closing
from shoalfs.fs.vfs.open_files import OpenFiles
from shoalfs.fs.vfs.page_stores import PageStores


def a_close_that_is_committed_in_part_leaves_the_queue(patch):
    patch.setattr(steps, "_closed_by", lambda entry: None)


def a_close_is_recorded_only_with_the_next_call(patch):
    close, commit = Closing.close.__code__, steps.KeptSteps.commit

    def commit_elsewhere(self):
        if inspect.currentframe().f_back.f_code is not close:
            commit(self)

    patch.setattr(steps.KeptSteps, "commit", commit_elsewhere)


def an_append_that_was_put_off_counts_as_done(patch):
    patch.setattr(requests, "_is_done", lambda op, body: True)


def an_open_file_is_reported_only_after_its_removal(patch):
    """Unless its name is cached."""
    real = OpenFiles.unlinked_here

    @asynccontextmanager
    async def unlinked_here(self, who, parent, name):
        if self._handles.has_unregistered():
            await self._metadata.lookup(who, parent, name)
        async with real(self, who, parent, name) if isinstance(self._cache.name(parent, name), int) else nullcontext():
            yield

    patch.setattr(OpenFiles, "unlinked_here", unlinked_here)


def stores_end_at_the_size_of_the_open(patch):
    real = PageStores._write_runs

    async def write_runs(self, handle, start, pages, mask):
        await real(self, handle, start, pages, mask[: max(0, handle.file.size_bytes - start)])

    patch.setattr(PageStores, "_write_runs", write_runs)
