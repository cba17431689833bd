"""`shoal sync` of a run that saves and rotates: the copy always has a whole checkpoint, and `latest` names one."""

import errno
import os
import shutil
from contextlib import asynccontextmanager

import msgspec
import pytest

from harness.in_process.clients import connected
from harness.in_process.vfs_world import world
from harness.syncing import files, fill, once_listed, run
from harness.workloads.varied_tree import kept
from shoalfs.client.checkpoint_manifest import MANIFEST, MARK, ListedFile, Manifest
from shoalfs.client.checkpoints import Checkpoints
from shoalfs.transfer import local
from shoalfs.transfer.cluster import ClusterTree
from shoalfs.transfer.entries import GONE, UNMOVED
from shoalfs.transfer.report import Options, Report
from shoalfs.transfer.selection import Part, Selection
from shoalfs.transfer.sync import sync

FILES = ("a", "sub/b")


@pytest.fixture
def source(tmp_path):
    return tmp_path / "source"


@pytest.fixture
def target(tmp_path):
    return tmp_path / "target"


def save(top, step, *, removes=(), is_published=True):
    """Leave what publishing would, or a program that only keeps a symlink."""
    name = f"step-{step}"
    fill(top / name, *FILES)
    if is_published:
        manifest = Manifest(1, step, name.encode(), b"", {one.encode(): ListedFile(1, 0, 0) for one in FILES}, [])
        (top / name / MANIFEST).write_bytes(msgspec.msgpack.encode(manifest))
        os.setxattr(top / name, MARK, f"{step} {name}".encode())
    (top / "new").symlink_to(name)
    (top / "new").rename(top / "latest")
    for old in removes:
        shutil.rmtree(top / f"step-{old}")
    return top


def whole(top):
    return [path.name for path in sorted(top.glob("step-*")) if files(path) >= set(FILES)]


def hidden(top):
    return list(top.glob(".shoal-sync-*"))


def failing(monkeypatch, name):
    read = local._read_piece

    def read_piece(file, entry, start):
        if entry.path == name:
            raise OSError(errno.EIO, "the link is cut")
        return read(file, entry, start)

    monkeypatch.setattr(local, "_read_piece", read_piece)


@pytest.mark.parametrize("is_published", [True, False])
@pytest.mark.parametrize("moment", ["after the listing", "during the listing"])
async def test_delete_keeps_the_last_checkpoint_if_the_next_is_rotated_meanwhile(
    source, target, monkeypatch, moment, is_published
):
    await run(save(source, 1, is_published=is_published), target)
    save(source, 2, removes=[1], is_published=is_published)
    with monkeypatch.context() as patch:
        if moment == "during the listing":  # which then shows a part of it, and no file fails
            (source / "step-2/a").unlink()
            links = "shoalfs.transfer.sync._Run._make_links"

            async def rotate(_):
                save(source, 3, removes=[2], is_published=is_published)

            patch.setattr(links, rotate)
        else:
            once_listed(patch, source, lambda: save(source, 3, removes=[2], is_published=is_published))
        report = await run(source, target, deletes=True)
    assert (dict(report.failures)["latest"], GONE in dict(report.failures).values()) == (UNMOVED, True)
    assert (whole(target), os.readlink(target / "latest")) == (["step-1"], "step-1")
    assert (target / "step-2").exists() is not is_published
    assert not (await run(source, target, deletes=True)).failures
    assert kept(target) == kept(source)


@pytest.mark.parametrize("names", [("loss=0.52-9.pt", "loss=0.4-10.pt"), ("1/weights", "2/weights")])
async def test_delete_keeps_what_a_vanished_new_name_may_have_replaced(source, target, monkeypatch, names):
    old, new = (f"run/{name}" for name in names)
    once_listed(monkeypatch, fill(source, new, "run/a"), (source / new).unlink)
    report = await run(source, fill(target, old, "run/stale"), deletes=True)
    assert (files(target), "not deleted" in report.warnings[0]) == ({old, "run/a"}, True)


async def test_delete_keeps_a_published_checkpoint_of_any_name(source, target, monkeypatch):
    await run(save(source, 1), target)
    (target / "step-1").rename(target / "warm")
    once_listed(monkeypatch, save(source, 2, removes=[1]), lambda: shutil.rmtree(source / "step-2"))
    await run(source, target, deletes=True)
    assert files(target / "warm") >= set(FILES)


async def test_slow_copy_deletes_once_a_checkpoint_has_arrived(source, target, monkeypatch):
    await run(save(source, 1), target)
    save(save(source, 2, removes=[1]), 3)
    once_listed(monkeypatch, source, lambda: save(source, 4, removes=[2]))
    await run(source, target, deletes=True)
    assert (whole(target), os.readlink(target / "latest")) == (["step-3"], "step-3")


async def test_checkpoint_that_is_rotated_after_its_last_file_was_copied_arrives(source, target, monkeypatch):
    async def rotate(_):
        save(source, 3, removes=[2])

    await run(save(source, 1), target)
    monkeypatch.setattr("shoalfs.transfer.sync._Run._make_links", rotate)
    assert not (await run(save(source, 2, removes=[1]), target, deletes=True)).failures
    assert (whole(target), os.readlink(target / "latest")) == (["step-2"], "step-2")


async def test_symlink_stays_if_the_listing_has_missed_what_it_leads_to(source, target, monkeypatch):
    await run(save(source, 1), target)
    (save(source, 2, removes=[1]) / "step-2").rename(source.parent / "staged")
    once_listed(monkeypatch, source, lambda: (source.parent / "staged").rename(source / "step-2"))
    assert (await run(source, target, deletes=True)).failures == [("latest", UNMOVED)]
    assert (whole(target), os.readlink(target / "latest")) == (["step-1"], "step-1")


@pytest.mark.parametrize("options", [{}, {"updates": True}, {"selection": Selection(listed=[b"step-2", b"latest"])}])
async def test_next_run_goes_on_with_a_hidden_checkpoint(source, target, monkeypatch, options):
    await run(save(source, 1), target)
    os.link(save(source, 2) / "step-2/sub/b", source / "step-2/link")
    (source / "step-2/sub").chmod(0o555)
    with monkeypatch.context() as patch:
        failing(patch, b"step-2/a")
        await run(source, target, **options)
    [left] = hidden(target)
    fill(left, ".shoal-sync-" + "1" * 16)
    assert sorted(path.name for path in target.glob("[sl]*")) == ["latest", "step-1"]
    await run(target, third := source.parent / "third")
    assert not hidden(third)
    dry, report = [await run(source, target, is_dry=is_dry, **options) for is_dry in (True, False)]
    assert (report.failures, report.counts["copied"], dry.counts["copied"]) == ([], 2, 2)  # that file, and the symlink
    assert kept(target) == kept(source)


async def test_hidden_checkpoint_that_the_source_has_lost_is_removed_without_delete(source, target, monkeypatch):
    (save(source, 1) / "step-1/sub").chmod(0o555)
    with monkeypatch.context() as patch:
        failing(patch, b"step-1/a")
        await run(source, target)
    (source / "step-1/sub").chmod(0o755)
    assert not (await run(save(source, 2, removes=[1]), target)).failures
    assert kept(target) == kept(source)


@pytest.mark.parametrize("selection", [Selection(), Selection(exclude=["*.log"])])
@pytest.mark.parametrize("moment", ["look_up", "flush"], ids=["before the check", "before the rename"])
async def test_checkpoint_that_another_run_has_emptied_stays_hidden(source, target, monkeypatch, selection, moment):
    """The other run takes it for a leftover, and has listed it before its last files arrived."""
    call = getattr(local.LocalTree, moment)

    async def remove_first(*arguments):
        for path in target.glob(".shoal-sync-*/sub/b"):
            path.unlink()
        return await call(*arguments)

    await run(save(source, 1), target)
    with monkeypatch.context() as patch:
        patch.setattr(local.LocalTree, moment, remove_first)
        report = await run(save(source, 2, removes=[1]), target, deletes=True, selection=selection)
    assert "another run" in dict(report.failures).get("step-2", "")
    assert (whole(target), os.readlink(target / "latest")) == (["step-1"], "step-1")
    assert not (target / "step-2").exists()
    assert not (await run(source, target, deletes=True, selection=selection)).failures
    assert kept(target) == kept(source)


async def test_checkpoint_that_a_user_has_slimmed_arrives(source, target):
    (save(source, 1) / "step-1/a").unlink()
    assert not (await run(source, target)).failures
    assert kept(target) == kept(source)


async def test_parts_copy_a_checkpoint_in_place(source, target):
    save(source, 1)
    for number in (1, 2):
        assert not (await run(source, target, part=Part(number, 2))).failures
    assert (whole(target), hidden(target)) == (["step-1"], [])


@asynccontextmanager
async def two_runs(tmp_path):
    async with world(tmp_path) as cluster, connected(cluster) as client:

        async def publish(name):
            await client.makedirs("/run/staged/sub")
            await client.write_many((f"/run/staged/{path}", name.encode()) for path in FILES)
            await Checkpoints(client, "/run").publish("/run/staged", name, keep=1, expect_files=2, wait_s=0)

        await client.mkdir("/copy")
        yield client, publish


class KilledError(Exception):
    pass


class DyingTree(ClusterTree):
    changes_left = 0

    def __getattribute__(self, name):
        if name in ("put_small", "make_directory", "set_attributes", "rename", "remove"):
            self.changes_left -= 1
            if self.changes_left < 0:
                raise KilledError
        return super().__getattribute__(name)


@pytest.mark.long
async def test_copy_that_is_killed_at_any_step_has_a_checkpoint_to_load(tmp_path):
    async with two_runs(tmp_path) as (client, publish):
        source, copy = ClusterTree(client, "/run"), Checkpoints(client, "/copy")
        await publish("0")
        for step in range(40):
            await sync(source, ClusterTree(client, "/copy"), Options(deletes=True), report := Report())
            names = {entry.name for entry in await client.scandir("/copy")}
            assert (report.failures, names) == ([], {str(step), "latest", ".publish-lock"})
            await publish(str(step + 1))
            target, is_killed = DyingTree(client, "/copy"), False
            target.changes_left = step
            try:
                await sync(source, target, Options(deletes=True), Report())
            except* KilledError:
                is_killed = True
            for name in (await copy.newest(), "latest"):
                assert await client.read(f"/copy/{name}/a") == await client.read(f"/copy/{name}/sub/b")
            if not is_killed:
                break
        assert 5 < step < 39


async def test_interrupted_first_copy_does_not_pass_for_a_new_run(tmp_path):
    async with two_runs(tmp_path) as (client, publish):
        await publish("1")
        target = DyingTree(client, "/copy")
        target.changes_left = 1
        with pytest.RaisesGroup(KilledError, flatten_subgroups=True, allow_unwrapped=True):
            await sync(ClusterTree(client, "/run"), target, Options(), Report())
        with pytest.raises(OSError, match="has not arrived whole"):
            await Checkpoints(client, "/copy").newest()
