"""Small reads of the Python client bypass its event loop, and still show every change at once."""

import os
import random

import pytest

import shoalfs
from shoalfs.base.limits import KIB, MIB
from shoalfs.client.loop_thread import LoopThread
from shoalfs.fs.engine.interface import EXTENT


@pytest.fixture
def client(mnt):
    with shoalfs.connect(mnt) as client:
        yield client


@pytest.fixture
def calls(monkeypatch):
    """The calls for which a program has waited for the loop."""
    made, call = [], LoopThread.call
    monkeypatch.setattr(LoopThread, "call", lambda *given, **more: made.append(given) or call(*given, **more))
    return made


@pytest.mark.parametrize("size", [0, 3_000, 200 * KIB, 9 * MIB])
def test_reads_of_an_unchanging_file_need_no_call(client, calls, size):
    data, rng = random.Random(size).randbytes(size), random.Random(1)
    client.write("/f", data)
    with client.open("/f", "rb", buffering=0) as file:
        assert file.read(1) == data[:1]
        calls.clear()
        for _ in range(50):
            at, count = file.seek(rng.randrange(size + 10)), rng.choice((1, 5_000, MIB))
            assert file.read(count) == data[at : at + count]
        assert file.seek(-min(size, 100), os.SEEK_END) == max(0, size - 100)
        assert file.readall() == data[-100:]
    assert not calls
    client.stat("/f")  # after the close
    assert not client._running().client.shared.reads._offers.files


@pytest.mark.parametrize("seed", range(3))
def test_open_reader_sees_each_change_of_a_mount_and_of_its_own_client(mnt, client, seed):
    rng, right = random.Random(seed), bytearray()
    client.write("/f", b"")
    with client.open("/f", "rb", buffering=0) as reader:
        for _ in range(40):
            at, data = rng.randrange(len(right) + 100), rng.randbytes(rng.choice((1, 3_000, 100_000)))
            opened = rng.choice((lambda *how: open(mnt / "f", *how), lambda *how: client.open("/f", *how)))  # noqa: SIM115
            with opened("r+b", 0) as writer:
                right += bytes(max(0, at - len(right)))
                if rng.random() < 0.25:
                    writer.truncate(at)
                    del right[at:]
                else:
                    writer.seek(at)
                    writer.write(data)
                    right[at : at + len(data)] = data
                assert (reader.seek(at), reader.read(MIB)) == (at, right[at : at + MIB])
            for _ in range(3):  # the first makes the offer
                at = reader.seek(rng.randrange(len(right) + 1))
                assert reader.read(70_000) == right[at : at + 70_000]
                assert reader.seek(0, os.SEEK_END) == len(right)
        os.unlink(mnt / "f")
        assert (reader.seek(0), reader.readall()) == (0, right)


def test_offers_are_not_used_after_the_leases_have_expired(client, calls, monkeypatch):
    client.write("/f", b"small")
    with client.open("/f", "rb", buffering=0) as file:
        assert file.read(1) == b"s"
        calls.clear()
        monkeypatch.setattr("shoalfs.client.leased_reads.boot_time", lambda: float("inf"))
        assert (file.read(4), len(calls)) == (b"mall", 1)


def test_extents_are_offered_anew_after_the_engine_has_failed_with_them(client, calls, monkeypatch):
    monkeypatch.setattr("shoalfs.client.leased_reads._FAILED_S", 0.0)
    client.write("/f", data := random.Random(1).randbytes(200 * KIB))
    with client.open("/f", "rb", buffering=0) as file:
        assert file.read(1) == data[:1]
        (offer,) = client._running().client.shared.reads._offers.files.values()
        start, end, chunk, *rest = EXTENT.unpack(offer.windows[0])
        offer.windows[0] = EXTENT.pack(start, end, chunk + 1_000_000, *rest)  # as if it had been deleted
        assert file.read(1) == data[1:2]
        calls.clear()
        assert (file.read(1), calls) == (data[2:3], [])
