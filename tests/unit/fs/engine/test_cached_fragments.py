"""The read engine writes the fragments of coded chunks to the node's cache."""

import threading
import time
from pathlib import Path

import pytest

from harness.native.engine_checks import CHUNKS, MIB, found_in, kept, until
from harness.native.engine_rig import RemoteRig, frame
from shoalfs.chunkserver.client.node_cache import CACHE_FRAGMENT_PARTS
from shoalfs.fs.chunks.read_engine import load_module


class FragmentRig(RemoteRig):
    """One server has both targets, so it is never slower than another."""

    servers = (0, 0)

    def range(self, *where):
        whole = super().range(*where)
        return *whole[:4], 1, *whole[5:]


@pytest.mark.parametrize(("size_mib", "files"), [(2, 1), (3, CACHE_FRAGMENT_PARTS), (5, CACHE_FRAGMENT_PARTS)])
def test_a_fragment_that_is_read_whole_is_fetched_once(tmp_path, monkeypatch, size_mib, files):
    data, top = CHUNKS[1][: size_mib * MIB], Path("cache")
    monkeypatch.chdir(tmp_path)
    top.mkdir(0o700)
    with FragmentRig(load_module(), {1: data}) as rig:
        rig.engine.set_node_cache(bytes(top), False)
        rig.engine.set_room(64 * MIB, True, False)
        rig.submit(0, (1,), is_ahead=True)  # a late fragment for which a program waits would be left to Python
        assert rig.result(0) == [data]
        kept(rig)
        assert len(found_in(top)) == files
        rig.engine.clear()
        rig.requests.clear()
        assert (rig.read((1,)), rig.requests) == ([data], [])


def test_fragment_waits_for_an_only_server_that_is_slow():
    """Python would compute it from further fragments of the same server."""
    data, answers = CHUNKS[1][: 4 * MIB], threading.Event()
    with FragmentRig(load_module(), {1: data, 2: data}) as rig:
        rig.answer = lambda _, *parts: answers.wait(60) and frame(*parts)
        rig.submit(1, (1,), is_ahead=True)
        until(lambda: rig.supply() or rig.requests)
        time.sleep(0.2)  # the server counts as slow by then
        rig.submit(2, (2,), is_ahead=True)
        answers.set()
        assert [len(rig.result(ticket)[0]) for ticket in (1, 2)] == [len(data)] * 2
