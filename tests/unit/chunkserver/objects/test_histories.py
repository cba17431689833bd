"""Random histories of servers that share a bucket: nothing that was said to be durable is ever lost.

Servers are killed, lose their directories, and are stopped in the middle of a request while another one takes over,
works, and removes what it does not need. Requests fail before they do anything, or after. Chunks are deleted, and come
back, as they do when a group moves away from a target and back.
"""

import os
import random

import pytest

from harness.in_process.object_targets import World, chunks, content, get, put
from shoalfs.base.errors import ShoalError, TargetDown
from shoalfs.base.ids import ChunkId
from shoalfs.chunkserver.objects.bucket import StoreAway
from shoalfs.chunkserver.objects.object_store import ObjectStore
from shoalfs.chunkserver.objects.ownership import SILENT_S, Ownership

SEEDS = range(int(os.environ.get("SHOAL_SIM_SEEDS", "12")))
NODES = ("one", "two", "three")
SIZES = (70_000, 200_000, 1_000_000)


class History:
    def __init__(self, world: World, seed: int) -> None:
        self.world = world
        self.random = random.Random(seed)
        self.open: dict[str, ObjectStore] = {}
        self.owner = ""
        self.promised: set[int] = set()
        self.known: set[int] = set()  # every chunk that was ever stored
        self.events: list[str] = []

    def note(self, what: str) -> None:
        self.events.append(what)

    def data(self, chunk: int) -> bytes:
        return content(chunk, SIZES[chunk % len(SIZES)])

    # --- servers ------------------------------------------------------------------------------------------------------

    def take_over(self, node: str) -> None:
        """As soon as the others have been silent for long enough. A server that is open already stays what it is."""
        if node in self.open:
            self.world.kill(self.open.pop(node))
        for _ in range(3):
            try:
                self.open[node] = self.world.open(node)
            except StoreAway:
                self.world.now_s += SILENT_S
            else:
                self.owner = node
                self.note(f"{node} serves")
                return
        raise AssertionError(f"{node} cannot take over: {self.events}")

    def end_others(self) -> None:
        for node in [node for node in self.open if node != self.owner]:
            self.world.kill(self.open.pop(node))

    # --- what happens -------------------------------------------------------------------------------------------------

    def store(self, node: str) -> None:
        chosen = [self.random.randrange(1, 40) for _ in range(self.random.randrange(1, 6))]
        self.note(f"{node} stores {chosen}")
        store = self.open[node]
        try:
            for chunk in chosen:
                put(store, chunk, self.data(chunk), durable=False)
            store.sync(0)
            store._ownership.check()  # as before a target is registered: receipts of an older registration are void
        except ShoalError as error:
            self.note(f"  {error}")
        else:
            self.promised.update(chosen)
        self.known.update(chosen)

    def delete(self, node: str) -> None:
        if not self.promised or node != self.owner:
            return  # the metadata service gives orders to the registered server only
        chosen = self.random.sample(sorted(self.promised), min(len(self.promised), self.random.randrange(1, 9)))
        self.note(f"{node} deletes {chosen}")
        self.promised.difference_update(chosen)
        try:
            self.open[node].delete([ChunkId(chunk) for chunk in chosen])
        except ShoalError as error:
            self.note(f"  {error}")

    def clean(self, node: str) -> None:
        self.note(f"{node} cleans")
        self.world.now_s += self.random.choice((1, 61, 121, 700))
        try:
            for _ in range(50):
                if not self.open[node].reclaim_space():
                    break
        except ShoalError as error:
            self.note(f"  {error}")

    def act(self, node: str) -> None:
        self.random.choice((self.store, self.store, self.delete, self.clean, self.clean))(node)

    # --- faults -------------------------------------------------------------------------------------------------------

    def trouble(self) -> None:
        """One of the next requests fails, or its server is stopped there while another one takes over."""
        left, kind = [self.random.randrange(12)], self.random.choice(("before", "after", "stopped"))

        def strike(call: str, name: str) -> None:
            left[0] -= 1
            if left[0] >= 0 or (kind == "stopped" and call not in ("create", "delete")):
                return
            self.world.bucket.back()
            self.note(f"  {kind}: {call} {name}")
            if kind != "stopped":
                raise StoreAway("no answer")
            other = self.random.choice([node for node in NODES if node not in self.open] or [""])
            if other:
                self.take_over(other)
                for _ in range(self.random.randrange(1, 4)):
                    self.act(other)

        setattr(self.world.bucket, "after" if kind == "after" else "before", strike)

    def step(self) -> None:
        if self.random.random() < 0.6:
            self.trouble()
        self.act(self.owner)
        for node in [node for node in self.open if node != self.owner]:
            self.act(node)  # it was stopped, and does not know yet
        self.world.bucket.back()
        chance = self.random.random()
        if chance < 0.3:
            self.end_others()
            self.take_over(self.random.choice(NODES))
        elif chance < 0.4:
            self.end_others()
            lost = self.owner
            self.world.kill(self.open.pop(lost))
            self.world.lose_directory(lost)
            self.take_over(self.random.choice(NODES))

    def check(self) -> None:
        store = self.open[self.owner]
        there = set(chunks(store))
        assert self.promised <= there <= self.known, f"missing {self.promised - there}: {self.events}"
        for chunk in self.promised:
            try:
                assert get(store, chunk) == self.data(chunk)
            except TargetDown as error:
                raise AssertionError(f"chunk {chunk}: {error}: {self.events}") from error
            except ShoalError as error:
                raise AssertionError(f"chunk {chunk}: {error}: {self.events}") from error


@pytest.mark.in_ci("[0-3]")
@pytest.mark.long
@pytest.mark.parametrize("seed", SEEDS)
def test_nothing_that_was_promised_is_lost(world, seed):
    history = History(world, seed)
    history.take_over("one")
    for _ in range(15):
        history.step()
        history.check()


@pytest.mark.parametrize(
    "guard",
    [(Ownership, "check", lambda self: None), (ObjectStore, "sync", lambda self, segment: None)],
    ids=["no check after an upload", "a sync that uploads nothing"],
)
@pytest.mark.release
def test_a_guard_that_is_missing_is_noticed(tmp_path, monkeypatch, guard):
    monkeypatch.setattr(*guard)
    for seed in range(20):
        world = World(tmp_path / str(seed))
        try:
            test_nothing_that_was_promised_is_lost(world, seed)
        except AssertionError:
            return
        finally:
            world.close()
    pytest.fail("these histories show nothing")
