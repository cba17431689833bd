"""Ways in which one writer's need has cost others their data. A random history of `space_world.py` must find each."""

from shoalfs.mds.leader import upgrades
from shoalfs.mds.ops.log_entry import encode_entry
from shoalfs.mds.query import scans
from shoalfs.mds.redundancy import protected_garbage
from shoalfs.mds.space import reclaim, removed_files
from shoalfs.mds.space.early_deletion import EarlyDeletion
from shoalfs.mds.space.reclaim import Reclaim


def silent_sessions_end_for_a_writer(patch):
    real = Reclaim.make_room

    def make_room(self, txn, request):
        outlook, sessions = real(self, txn, request), self._state.sessions
        if outlook.available_bytes < request.size_bytes and not outlook.is_freeing:
            holders = sessions.opens_among(set(scans.orphans(txn, 1_000)))
            sessions.revoke(request.session, holders, self._now_ms())
        return outlook

    patch.setattr(Reclaim, "make_room", make_room)


def a_paused_job_loses_its_temporary_file(patch):
    patch.setattr(removed_files, "_is_own", lambda state, session, ino: False)


def an_allocation_counts_as_a_writer(patch):
    patch.setattr(reclaim, "CHUNK_BYTES_MAX", 1 << 62)


def protected_garbage_goes_with_all_other(patch):
    patch.setattr(EarlyDeletion, "_unprotected", lambda self, txn, rows: [chunk for _, chunk in rows])


def the_trash_yields_although_garbage_is_being_freed(patch):
    patch.setattr(Reclaim, "_coming_bytes", lambda self, txn, pool, removed: 0)


def a_dump_by_hand_keeps_nothing(patch):
    patch.setattr(protected_garbage, "has_recent_dump", lambda txn, now_ns: False)


def an_upgrade_forgets_the_dump_before_it(patch):
    patch.setattr(
        upgrades, "finishing_entry", lambda now_ns, version: encode_entry(now_ns, [], cluster_version=version)
    )


FOUND_BY = {
    silent_sessions_end_for_a_writer: 4,
    a_paused_job_loses_its_temporary_file: 4,
    an_allocation_counts_as_a_writer: 5,
    protected_garbage_goes_with_all_other: 2,
    the_trash_yields_although_garbage_is_being_freed: 2,
    a_dump_by_hand_keeps_nothing: 0,
    an_upgrade_forgets_the_dump_before_it: 2,
}
"""The first history that finds each. CI runs these without the bugs."""
