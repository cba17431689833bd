"""Random changes, kills, takeovers and ways back, against a full comparison of both trees."""

import os
import random
import stat
from contextlib import suppress
from functools import partial
from itertools import count

import pytest

from harness.in_process.clients import administer
from harness.in_process.mirrored_sites import (
    Passes,
    differences,
    killed,
    mirror,
    state_of,
    take_over,
    tree_of,
    two_sites,
)
from shoalfs.base.errors import PosixError
from shoalfs.client.paths import ancestors
from shoalfs.client.temporary_names import is_unfinished
from shoalfs.mds import messages as m
from shoalfs.mds.client import permission
from shoalfs.mds.messages import acl
from shoalfs.mirrors import switch

NAMES = ("a", "b", "c", ".d")
USERS = (m.Credentials(1001, 2001), m.Credentials(1002, 2002), m.Credentials(1003, 2001))
SHARDS = 3
FIRST_SEED = int(os.environ.get("SHOAL_TEST_SEED", "0"))


def listing(uid, bits):
    tags = acl.Tag
    entries = (tags.USER_OBJ, 7), (tags.USER, bits, uid), (tags.GROUP_OBJ, 0), (tags.MASK, 7), (tags.OTHER, 0)
    return acl.encode(tuple(acl.AclEntry(*one) for one in entries))


class Users:
    """They change /top/any at random, and rotate checkpoints in /top/run. No two files begin with the same bytes."""

    def __init__(self, chance):
        self.chance, self.serials, self.step = chance, count(), 0

    def data(self):
        return b"%08d" % next(self.serials) + self.chance.randbytes(self.chance.choice((0, 50, 50, 30_000)))

    async def work(self, end, changes):
        await end.client.makedirs("/top/any")
        for _ in range(changes):
            paths = ["/top/any"]
            async for top, found in end.client.walk("/top/any"):
                paths += [os.fsdecode(top + b"/" + one.raw_name) for one in found]
            directories = [path for path in paths if (await end.client.stat(path, follow_symlinks=False)).is_dir]
            new = f"{self.chance.choice(directories)}/{self.chance.choice(NAMES)}"
            with suppress(OSError, PosixError):
                await self.change(end, self.chance.choice(paths[1:] or [new]), self.chance.choice(directories), new)
        for _ in range(self.chance.randrange(6)):
            await self.train(end.client)

    async def change(self, end, old, directory, new):
        client, chance = end.client, self.chance

        async def write(flags, offset):
            async with await client.open(old, os.O_WRONLY | os.O_NOFOLLOW | flags) as file:
                await file.write_at(offset, self.data())

        async def swap():
            for names in ((directory, "/top/.swap"), (old, directory), ("/top/.swap", old)):
                await client.rename(*names)

        async def scratch():
            await administer(
                end.cluster, m.Op.SET_SCRATCH, m.SetScratch((await client.stat(directory)).ino, chance.random() < 0.7)
            )

        async def fifo():
            above, name = os.path.split(new)
            await client.shared.vfs.mknod(
                client.user, (await client.stat(above)).ino, name.encode(), stat.S_IFIFO | 0o640, 0
            )

        either = chance.choice((old, directory))
        await chance.choice(
            (
                *[partial(client.mkdir, new, chance.choice((0o755, 0o700)))] * 5,
                *[partial(client.write, new, self.data(), mode=chance.choice((0o644, 0o600)))] * 5,
                *[partial(client.rename, old, new)] * 3,
                *[partial(client.rename, directory, new)] * 3 * (directory != "/top/any"),
                *[partial(client.chmod, either, chance.choice((0o755, 0o750, 0o700, 0o2755, 0o4755)))] * 3,
                *[swap]
                * (
                    directory != "/top/any"
                    and not f"{old}/".startswith(f"{directory}/")
                    and not directory.startswith(old)
                ),
                partial(client.chown, either, chance.choice((0, 1001, 1002)), chance.choice((2001, 2002))),
                partial(client.set_xattr, either, "system.posix_acl_access", listing(1002, chance.choice((0, 5)))),
                partial(client.set_xattr, directory, "system.posix_acl_default", listing(1003, 7)),
                partial(client.set_xattr, either, "user.note", self.data()[:20]),
                partial(client.remove_xattr, either, "user.note"),
                partial(client.utime, either, mtime_ns=chance.randrange(1 << 60)),
                partial(client.symlink, "nowhere", new),
                partial(client.link, old, new),
                partial(client.link, old, "/outside-link"),
                partial(client.rename, old, "/outside"),
                partial(client.rename, "/outside", new),
                partial(client.unlink, old),
                partial(client.remove_tree, old),
                partial(client.truncate, old, chance.choice((8, 40, 100_000))),
                partial(write, os.O_APPEND, 0),
                partial(write, 0, chance.choice((8, 25_000, 300_000))),
                fifo,
                scratch,
            )
        )()

    async def train(self, client):
        """One stage of a job that keeps one checkpoint, and has a symlink and a marker for it."""
        number, stage = divmod(self.step, 4)
        self.step += 1
        await client.makedirs("/top/run")
        hidden, name = f"/top/run/.new-{number}", f"step-{number}"
        if stage == 0:
            await client.mkdir(hidden, 0o700)
            await client.write(f"{hidden}/0", self.data())
        elif stage == 1:
            for shard in range(1, SHARDS):
                await client.write(f"{hidden}/{shard}", self.data())
            await client.chmod(hidden, 0o755)
            await client.rename(hidden, f"/top/run/{name}")
            await client.symlink(name, "/top/run/.latest")
            await client.rename("/top/run/.latest", "/top/run/latest")
            for path in (f"/top/run/{name}.weights", f"/top/run/{name}.done"):
                await client.write(path, self.data())
        elif number and stage == 2:
            await client.rename(f"/top/run/step-{number - 1}", f"/top/run/.old-{number}")
            await client.unlink(f"/top/run/.old-{number}/0")
            for suffix in ("done", "weights"):
                await client.unlink(f"/top/run/step-{number - 1}.{suffix}")
        elif number:
            await client.remove_tree(f"/top/run/.old-{number}")


def readable(tree):
    """Pairs of a user and the beginning of a file."""

    def may(who, name, mask):
        seen = tree[name]
        inode = m.Inode(0, seen.mode, 1, *seen.owner, *[0] * 9, acl=seen.xattrs.get("system.posix_acl_access", b""))
        with suppress(PosixError):
            permission.check(who, inode, mask)
            return True
        return False

    return {
        (who.uid, seen.content[:8])
        for name, seen in tree.items()
        for who in USERS
        if stat.S_ISREG(seen.mode) and may(who, name, 4) and all(may(who, one, 1) for one in (*ancestors(name), b"."))
    }


def check_promises(tree, moments, *, had_checkpoint):
    assert readable(tree) <= set().union(*map(readable, moments))
    run = {name.removeprefix(b"run/"): seen for name, seen in tree.items() if name.startswith(b"run/")}
    for name in filter(lambda one: one.startswith(b"step-") and b"/" not in one, run):
        if name.endswith(b".done"):
            assert name.replace(b".done", b".weights") in run
        elif b"." not in name:
            assert {b"%b/%d" % (name, shard) for shard in range(SHARDS)} <= run.keys()
            assert run[name].mode & 0o777 == 0o755
    assert b"latest" in run or not had_checkpoint
    assert b"latest" not in run or run[b"latest"].content in run


def due(chance):
    """At some request, or at one of the switch."""
    left, of_switch = count(-chance.randrange(1, 120)), chance.random() < 0.5
    left = count(-chance.randrange(8)) if of_switch else left

    def is_due(method, request):
        is_switch = method is m.MUTATE and request.commands[0].op in (m.Op.STEPS, m.Op.SETXATTR, m.Op.RMDIR)
        return (is_switch or not of_switch) and next(left) == 0

    return is_due


async def run_history(path, chance, rounds):
    users = Users(chance)
    async with two_sites(path) as (source, target):
        await users.work(source, 30)
        await mirror(source, target)
        moments = [await tree_of(source.client)]
        steps = {0: users.step}
        for _ in range(rounds):
            await users.work(source, chance.choice((1, 8, 20)))
            moments.append(await tree_of(source.client))
            steps[len(moments) - 1] = users.step
            for _ in range(chance.randrange(3)):
                await killed(partial(mirror, source, target), due(chance))
                check_promises(await tree_of(target.client), moments, had_checkpoint=b"run/latest" in moments[0])
            if chance.random() < 0.3:
                await killed(partial(take_over, target), due(chance))
                await take_over(target)
                whole, lost = await tree_of(target.client), moments[-1]
                assert whole in moments, differences(whole, moments[0])
                users.step = min(steps[at] for at, one in enumerate(moments) if one == whole)
                source, target, seen = target, source, Passes(deletes=True)
                await users.work(source, 5)
                await killed(partial(mirror, source, target, seen), due(chance))
                await mirror(source, target, seen)
                named = {name for _, _, name in seen.unsent}
                contents = {one.content for one in whole.values()}
                for name, one in lost.items():
                    assert one.content in contents or lost[one.first_name].first_name in {
                        lost[n].first_name for n in named if n in lost
                    }, name
                for snapshot in {one[0] for one in seen.unsent}:
                    assert not differences(lost, await tree_of(target.client, f"/top/.snapshots/{snapshot}"))
            elif chance.random() < 0.3:
                continue
            await mirror(source, target)
            moments, steps = [await tree_of(source.client)], {0: users.step}
            assert not differences(moments[0], copied := await tree_of(target.client))
            assert not any(map(is_unfinished, copied))
            for end in (source, target):
                record, snapshots = await state_of(end)
                assert {one for one in snapshots if not one.startswith("unsent-")} == {record.whole}
            assert not differences(moments[0], await tree_of(target.client, f"/top/.snapshots/{record.whole}"))


@pytest.mark.long
@pytest.mark.parametrize("seed", [pytest.param(one, marks=[pytest.mark.release] * (one > 0)) for one in range(24)])
async def test_copy_equals_source_after_any_changes_and_kills(tmp_path, monkeypatch, seed):
    monkeypatch.setattr(switch, "_AT_ONCE", (1, 128, 3)[seed % 3])
    await run_history(tmp_path, random.Random(FIRST_SEED + seed), rounds=8)
