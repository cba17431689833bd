"""Real processes: whatever an operator starts, and in which order, no empty node takes the place of a filesystem, and
one that was restored does not meet what it was restored from."""

import os
import signal
import time
from collections.abc import Iterator

import pytest

from chaos.test_group_membership import Nodes, voting, wait_for
from harness.cluster import shoal

CLUSTER = "5d" * 16


class Group(Nodes):
    """Nodes a, b and c, with the numbers 1, 2 and 3."""

    def configure(self, name: str, *founders: str) -> None:
        number = "abc".index(name) + 1
        peers = ", ".join(f'{"abc".index(peer) + 1} = "{self.address(peer)}"' for peer in founders)
        text = f'[cluster]\nid = "{CLUSTER}"\n[mds]\nreplicas = 1\nnode = {number}\n' + (
            f"peers = {{ {peers} }}\n" if peers else ""
        )
        (self.root / f"{name}.toml").write_text(text)

    def run(self, *names: str) -> None:
        for name in names:
            self.start(name, "run", "--config", str(self.root / f"{name}.toml"))

    def stop(self, *names: str) -> None:
        for name in names:
            self.processes[name].send_signal(signal.SIGTERM)
        for name in names:
            assert self.processes.pop(name).wait(30.0) == 0, self.log(name)

    def ends(self, name: str) -> str:
        """The log of a node that ends by itself, because of something that an operator has to do."""
        assert self.processes[name].wait(60.0) == 2, self.log(name)
        del self.processes[name]
        return self.log(name)

    def wait_log(self, name: str, text: str) -> None:
        give_up = time.monotonic() + 60.0
        while text not in self.log(name):
            assert time.monotonic() < give_up, f"{name} does not say {text!r}: {self.log(name)}"
            time.sleep(0.05)


@pytest.fixture
def group() -> Iterator[Group]:
    group = Group()
    try:
        yield group
    finally:
        for name in group.processes:
            print(f"== {name}\n{group.log(name)[-3000:]}")
        group.close()


@pytest.mark.release
def test_peers_added_to_a_node_with_data_do_not_outvote_it(group: Group) -> None:
    group.configure("a")
    group.run("a")
    wait_for(group, voting(1), "a leads")
    group.stop("a")
    for name in "abc":
        group.configure(name, *"abc")
    group.run("b", "c")  # the one with the data comes last
    group.wait_log("b", f"waiting for node 1 at {group.address('a')}")
    group.run("a")
    for name in "bc":
        said = group.ends(name)
        assert f"node 1 at {group.address('a')} has a filesystem already" in said
        assert f"shoal mds join --mds {group.address('a')}" in said
    wait_for(group, voting(1), "a leads still")
    assert "is not in this group" in group.log("a") or "are not in this group" in group.log("a")
    assert f"shoal mds join --mds {group.address('a')}" in group.log("a")
    for name, members in (("b", (1, 2)), ("c", (1, 2, 3))):  # as it was told
        os.rename(group.root / name, group.root / f"{name}.aside")
        group.start(name, "join", "--mds", group.address("a"))
        wait_for(group, voting(*members), f"{name} votes")


@pytest.mark.release
def test_two_founders_lose_their_disks_before_they_have_met(group: Group) -> None:
    for name in "abc":
        group.configure(name, *"abc")
    group.run("a", "b")
    group.wait_log("a", "waiting for node 3")
    group.kill("b")
    os.rename(group.root / "b", group.root / "b.lost")
    group.run("b", "c")
    wait_for(group, voting(1, 2, 3), "they have found each other")


@pytest.mark.release
def test_founders_that_return_empty_do_not_outvote_the_last_one(group: Group) -> None:
    for name in "abc":
        group.configure(name, *"abc")
    group.run(*"abc")
    wait_for(group, voting(1, 2, 3), "they have found each other")
    group.stop(*"abc")
    for name in "bc":
        os.rename(group.root / name, group.root / f"{name}.lost")
    group.run("b", "c")
    group.wait_log("b", "waiting for node 1")
    group.run("a")
    for name in "bc":
        assert "has lost the log that the group knows it by" in group.ends(name)
    assert group.processes["a"].poll() is None


@pytest.mark.release
def test_who_joined_before_a_restore_is_told_to_join_again(group: Group) -> None:
    """One node is restored as docs/operations/backup.md says, and the other was forgotten: it runs on, and calls the
    first."""
    dump = group.root / "cluster.dump"
    group.configure("a")
    group.run("a")
    wait_for(group, voting(1), "a leads")
    group.start("b", "join", "--mds", group.address("a"))
    wait_for(group, voting(1, 2), "b votes")
    done = shoal("dump", dump, "--mds", group.address("a"))
    assert done.returncode == 0, done.stderr
    group.stop("a")
    os.rename(group.root / "a", group.root / "a.aside")
    done = shoal("load", dump, "--config", group.root / "a.toml", "--data-dir", group.root / "a")
    assert done.returncode == 0, done.stderr
    assert "shoal mds join" in done.stdout
    group.run("a")
    said = group.ends("b")
    assert "this cluster was restored at" in said
    assert "shoal mds join" in said
    wait_for(group, voting(1), "a leads alone")
    os.rename(group.root / "b", group.root / "b.aside")
    group.start("b", "join", "--mds", group.address("a"))
    wait_for(group, voting(1, 2), "b votes again")


@pytest.mark.release
def test_a_new_cluster_needs_replicas_and_an_existing_one_does_not(group: Group) -> None:
    group.configure("a")
    config, data_dir = group.root / "a.toml", group.root / "a"
    config.write_text(config.read_text().replace("replicas = 1\n", ""))
    done = shoal("mds", "run", "--config", config, "--listen", f"unix:{group.root}/a.sock", "--data-dir", data_dir)
    assert (done.returncode, "a new cluster needs mds.replicas" in done.stderr) == (2, True), done.stderr
    assert not (data_dir / "store").exists()
    for options in (("--replicas", "2"), ()):
        group.start("a", "run", "--config", str(config), *options)
        wait_for(group, voting(1), "a leads")
        group.stop("a")


def test_a_first_start_that_is_refused_leaves_no_filesystem(group: Group) -> None:
    group.configure("a")
    data_dir = group.root / "a"
    done = shoal(
        "mds", "run", "--config", group.root / "a.toml", "--listen", "unix:/nowhere/a.sock", "--data-dir", data_dir
    )
    assert done.returncode == 2, done.stderr
    assert not (data_dir / "store").exists()
