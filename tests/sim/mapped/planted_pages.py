"""Mistakes that lose stores to mapped files. The random histories of mapped_world.py must find each."""

from shoalfs.fs.meta.given_pages import GivenPages
from shoalfs.fs.meta.mappings import Mappings
from shoalfs.fs.vfs.mapped_pages import MappedPages


def a_recall_passes_pages_that_wait_for_room(patch):
    async def wait_relying(self, ino):
        pass

    patch.setattr(Mappings, "wait_relying", wait_relying)


def records_go_while_a_write_waits_in_the_kernel(patch):
    """With the second guard alone, the WRITE fails."""

    async def wait_for_queue(self):
        pass

    patch.setattr(MappedPages, "_wait_for_queue", wait_for_queue)
    patch.setattr(GivenPages, "is_forgotten", lambda self, start, end: False)


def a_copy_of_garbage_counts_as_current(patch):
    patch.setattr(GivenPages, "hold", lambda self, extent, data: self.note_bytes(extent.offset_bytes, data))


def garbage_is_deleted_although_records_need_it(patch):
    patch.setattr(Mappings, "needed_among", lambda self, garbage: set())
