"""Applies the change log to a model of a tree: for each path its inode, its mode, and the size of a regular file."""

import stat

Tree = dict[str, tuple[int, int, int]]


def replay(tree: Tree, kind: str, path: str, new_path: str | None, inode: tuple[int, int, int]) -> None:
    """Fails if the change does not fit, as when one before it is missing or came twice."""
    ino, mode, size_bytes = inode
    assert path not in tree if kind == "create" else tree[path][0] == ino, (kind, path)
    if kind in ("create", "write"):
        tree[path] = ino, mode, size_bytes * stat.S_ISREG(mode)
    elif kind == "permissions":
        tree[path] = ino, mode, tree[path][2]
    elif kind == "remove":
        assert list(_take(tree, path)) == [""], path
    else:
        assert new_path is not None
        moved, other = _take(tree, path), _take(tree, new_path)
        assert bool(other) == (kind == "exchange"), (kind, new_path)
        tree |= {new_path + rest: one for rest, one in moved.items()} | {
            path + rest: one for rest, one in other.items()
        }


def _take(tree: Tree, top: str) -> Tree:
    return {path[len(top) :]: tree.pop(path) for path in list(tree) if f"{path}/".startswith(f"{top}/")}
