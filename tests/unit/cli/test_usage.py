"""Who has the space, and where: rankings of owners, and the sums of `shoal du` over a local directory."""

import errno
import os
from pathlib import Path

import pytest

from shoalfs.cli.commands.quotas.accounts import Order
from shoalfs.cli.commands.quotas.owners import Ranking
from shoalfs.cli.commands.quotas.tree_sums import Key, TreeSums
from shoalfs.cli.commands.quotas.trees import MountedTree
from shoalfs.mds import messages as m


@pytest.mark.parametrize(("order", "expected"), [(Order.SIZE, [999, 998, 997]), (Order.FILES, [0, 1, 2])])
def test_ranking_keeps_only_a_few_more_than_it_shows(order, expected):
    ranking = Ranking(order, 3)
    for uid in range(1_000):
        ranking.add(m.AccountStatus(m.Account(m.AccountKind.USER, uid), m.Usage(uid, 1_000 - uid)))
        assert len(ranking._kept) <= 6
    assert ([one.account.id for one in ranking.first()], ranking.count) == (expected, 1_000)


class Troubled(MountedTree):
    """Has no counters. One directory cannot be read, and one is removed after it was listed."""

    async def usage(self, place):
        return m.Usage()

    def entries(self, directory, **options):
        if code := {"closed": errno.EACCES, "gone": errno.ENOENT}.get(Path(directory.path).name):
            raise OSError(code, os.strerror(code))
        return super().entries(directory, **options)


async def test_walk_counts_each_file_once_follows_no_symlink_and_reports_what_it_cannot_read(tmp_path):
    for name in ("a/deep", "closed", "gone", "empty"):
        (tmp_path / name).mkdir(parents=True)
    (tmp_path / "a/deep/f").write_bytes(b"x" * 1_000)
    os.link(tmp_path / "a/deep/f", tmp_path / "a/again")
    (tmp_path / "loop").symlink_to(tmp_path)
    (tmp_path / "a/holes").touch()
    os.truncate(tmp_path / "a/holes", 1 << 30)
    tree, unread = Troubled(str(tmp_path)), []
    sums = TreeSums(tree, 1, lambda *what: unread.append(what))
    found = await sums.of_some(tree.top, lambda entry: True, by_user=False)
    assert found == {Key(str(tmp_path)): m.Usage(1_000, 3, 5), Key(str(tmp_path / "a")): m.Usage(1_000, 2, 1)}
    assert unread == [(str(tmp_path / "closed"), "Permission denied")]
    assert await sums.of_some(tree.top, lambda entry: False, by_user=True) == {Key(str(tmp_path)): m.Usage()}
