"""The way up from inodes to their paths."""

from types import SimpleNamespace

from shoalfs.mds.client.inode_path import find_links, path_in


async def paths(parents, inos, *, unnamed=(), **bounds):
    """Return the path of each inode in a tree whose root is 1, and the directories that were listed."""
    listed = []

    async def inode_of(ino):
        return SimpleNamespace(nlink=1, parent=parents[ino]) if ino in parents else None

    async def names_in(directory, wanted):
        listed.append(directory)
        return {ino: b"n%d" % ino for ino in wanted if ino not in unnamed}

    links = await find_links(inode_of, names_in, inos, **bounds)
    return [path_in(links, ino, bounds.get("top", 1)) for ino in inos], listed


async def test_neighbours_cost_one_listing_of_their_directory():
    assert await paths({2: 1, 3: 2, 4: 2}, [3, 4, 1]) == ([b"/n2/n3", b"/n2/n4", b"/"], [2, 1])


async def test_name_that_is_not_found_is_shown_by_its_inode():
    assert (await paths({2: 1, 3: 2}, [3], unnamed=[2]))[0] == [b"/#2/n3"]


async def test_nothing_above_the_top_is_listed():
    assert await paths({2: 1, 3: 2}, [3], top=2) == ([b"/n3"], [2])


async def test_removed_circular_and_too_deep_inodes_have_no_path():
    parents = {2: 1, 3: 2, 4: 3, 5: 6, 6: 5, 7: 8}
    assert (await paths(parents, [3, 5, 7, 9]))[0] == [b"/n2/n3", None, None, None]
    assert (await paths(parents, [4], depth_max=2))[0] == [None]
