"""A small world for changes of names that return before they are committed: on each of three mounts a program changes a
tree of its own in bursts, and another looks into all trees, while all of file_world.py's faults happen. One seed, one
history.

Checked (see step_trees.py): what programs see, on every mount; that the metadata service applies the calls once and in
their order; that an fsync which succeeds has made all of them durable; and that in the end no inode is held.
"""

import errno
import io
import itertools
import os
import stat
from collections.abc import Awaitable
from contextlib import suppress
from typing import Any

import trio

from shoalfs.base.errors import PosixError, ShoalError
from shoalfs.base.ids import ROOT_INODE, InodeId, SessionId
from shoalfs.mds.check.namespace import check
from shoalfs.mds.messages import ROOT_CREDENTIALS as ROOT
from shoalfs.mds.model import inode as inodes
from shoalfs.mds.query import scans
from shoalfs.mds.store import keys, records
from sim.broken import Broken
from sim.leases.file_mount import FileMount, Running
from sim.leases.file_world import FileWorld
from sim.names.name_world import LARGE
from sim.names.step_trees import Node, Stored, Tree

NAMES = (b"a", b"b", b"c", b"d")
_NODES_MAX = 10
_GONE = (errno.ENOENT, errno.ESTALE)


class StepWorld(FileWorld):
    ordered_names = True

    def __init__(self, seed: int) -> None:
        self.trees: list[Tree] = []
        self.numbers = itertools.count()
        self._changing: set[FileMount] = set()
        super().__init__(seed)

    def program(self, mount: FileMount) -> Running:
        if mount in self._changing:
            return Looker(mount)
        self._changing.add(mount)
        return self.changer(mount)

    def changer(self, mount: FileMount) -> Changer:
        return Changer(mount)

    def excuse(self, why: str, session: SessionId) -> None:
        for tree in self.trees:
            if tree.session == session and not tree.excused:
                tree.excused = why
                self.counts["excused"] += 1

    def heard_of_loss(self, session: SessionId) -> None:
        self.excuse("fenced", session)  # its steps are gone, and it answers recalls, a moment before the session ends

    async def stepping(self) -> FileMount | None:
        """Wait a little for a mount that has steps in its list: that lasts only milliseconds."""
        for _ in range(100):
            for mount in self.mounts:
                if mount.parts and mount.queue.steps and not mount.line.cuts:
                    return mount
            await trio.sleep(0.004)
        return None

    async def _aim(self, number: int) -> int:
        mount = await self.stepping()
        self.counts["faults amid steps"] += mount is not None
        return number if mount is None else mount.number

    def stored(self, top: InodeId, prefix: bytes = b"") -> Stored:
        found: Stored = {}
        directories = [top]
        with self.group.store.read() as txn:
            for directory in directories:
                for key, _ in txn.range(*keys.under(b"D", directory)):
                    if directory == top and not keys.name_of(key).startswith(prefix):
                        continue
                    inode = inodes.load(txn, records.DENTRY.require(txn, key).ino)
                    found[directory, keys.name_of(key)] = inode.ino, inode.mode
                    directories += [inode.ino] * inode.is_dir
        return found

    def _note_truth(self) -> None:
        with self.group.store.read() as txn:
            self._sessions = {session for session, _ in scans.sessions(txn)}
        for tree in self.trees:
            if not tree.is_over and tree.session not in self._sessions:
                tree.is_over = True
                self.excuse("session ended", SessionId(tree.session))
            if not tree.is_over:
                tree.check_stored(self.stored(tree.top.ino, tree.prefix))

    async def _make_files(self, mount: FileMount) -> None:
        self.files["top"] = ROOT_INODE

    async def _read_all(self) -> None:
        self._note_truth()
        running = {mount.session.session for mount in self.mounts}  # a killed mount's lasts until a client needs it
        for tree in self.trees:
            if not tree.is_over and tree.session in running and tree.stored_last < tree.returned:
                raise Broken(f"{tree.states[tree.returned].call} was never committed")
        for _, _, opens, _ in self.group.states[self.group.leader].sessions.describe(0):
            self.counts["held in the end"] += opens
        self.counts["steps"] = sum(mount.pending.counts.steps_made for mount in self._changing)

    def check(self) -> None:
        with self.group.store.read() as txn:
            findings = [one for page in check(txn, io.BytesIO) if page is not None for one in page.findings]
        if findings:
            raise Broken(f"fsck: {findings}")


class EagerStepWorld(StepWorld):
    ordered_close = True


class Looker(Running):
    """It walks down trees, and looks again at what it has found, as through an open handle."""

    world: StepWorld

    def __init__(self, mount: FileMount) -> None:
        super().__init__(mount)
        self._found: list[tuple[Tree, Node]] = []

    async def _step(self) -> None:
        if self.chance.random() < 0.9:
            return  # or no mount would ever have a directory to itself
        busy = await self.world.stepping()
        trees = [tree for tree in self.world.trees if not tree.excused]
        trees = [tree for tree in trees if busy is not None and tree.session == busy.session.session] or trees
        if not trees:
            return
        if self._found and self.chance.random() < 0.5:
            tree, node = self.chance.choice(self._found[-6:])
        else:
            tree = self.chance.choice(trees)
            node = tree.top
        await self.stat(tree, node)
        while node is not None and node.is_dir and self.chance.random() < 0.8:
            node = await self.look(tree, node, tree.prefix + self.chance.choice(NAMES))

    async def look(self, tree: Tree, directory: Node, name: bytes) -> Node | None:
        since = tree.returned
        ino = await self._unless_gone(self.mount.programs.lookup(directory.ino, name))
        node = tree.check_name(since, directory, name, ino)
        if node is not None:
            self._found.append((tree, node))
        return node

    async def stat(self, tree: Tree, node: Node) -> None:
        since = tree.returned
        tree.check_attributes(since, node, await self._unless_gone(self.mount.programs.getattr(node.ino)))

    async def _unless_gone(self, call: Awaitable[Any]) -> Any:
        await self.mount.linux.device.running()
        self.world.counts["looks"] += 1
        try:
            return await call
        except PosixError as error:
            if error.errno not in _GONE:
                raise
            return None


class Changer(Looker):
    """It makes only calls that have to succeed. After any error it leaves its tree as it is, and begins another."""

    def __init__(self, mount: FileMount) -> None:
        super().__init__(mount)
        self.tree: Tree | None = None
        self._handle = 0  # of the top, from before the first call

    async def _step(self) -> None:
        if self.chance.random() < 0.75:
            return
        if self.tree is None:
            await self.plant()
        for _ in range(self.chance.choice((1, 8, 20))):
            await self.mount.linux.device.running()
            if self.tree.excused or self.mount.session.session != self.tree.session:
                await self._start_again()
                return
            await self._change()
            if self.chance.random() < 0.3:
                await self.stat(self.tree, self.chance.choice(list(self.tree.now.modes)))
            await trio.sleep(self.chance.choice((0.0, 0.0, 0.001, 0.015)))
        if self.chance.random() < 0.15:
            try:
                await self.sync()
            except ShoalError:
                self.tree = None  # a loss is reported once, so another fsync would prove nothing
                raise

    async def _start_again(self) -> None:
        if self.tree is not None:
            with suppress(ShoalError):
                await self.sync()
            self.tree = None

    async def plant(self) -> Node:
        """Begin a tree, whose top all mounts may know."""
        session = self.mount.session.session
        top, prefix = await self._new_top()
        self._handle = self.mount.vfs.opendir(ROOT, top)
        await self.mount.vfs.fsyncdir(self._handle)
        self.tree = Tree(Node(stat.S_IFDIR, top), session, prefix)
        self.world.trees.append(self.tree)
        self.world._note_truth()
        return self.tree.top

    async def _new_top(self) -> tuple[InodeId, bytes]:
        """The top of a new tree, and the beginning of all its names."""
        return await self.mount.programs.mkdir(ROOT_INODE, b"top%d" % next(self.world.numbers)), b""

    def _directory(self) -> Node:
        return self.chance.choice([node for node in self.tree.now.modes if node.is_dir])

    async def sync(self) -> None:
        tree, returned = self.tree, self.tree.returned
        self.mount.compiled.give(tree.top.ino)
        await self.mount.vfs.fsyncdir(self._handle)
        self.world._note_truth()
        self.world.counts["synced"] += 1
        if tree.stored_last < returned:
            raise Broken(f"synced, and {tree.states[returned].call} is not committed")

    async def _change(self) -> None:
        now, chance = self.tree.now, self.chance
        directory, prefix = self._directory(), self.tree.prefix
        name, draw = prefix + chance.choice(NAMES), chance.random()
        node = now.names.get((directory, name))
        files = [one for one in now.modes if not one.is_dir]
        if node is None and files and draw > 0.8:
            await self.link(chance.choice(files), directory, name)
        elif node is None and len(now.modes) < _NODES_MAX:
            await chance.choice((self.mkdir, self.mkdir, self.symlink, self.create, self.create))(directory, name)
        elif node is None or draw < 0.15:
            own = [one for one in now.modes if one.kind != stat.S_IFLNK and not (prefix and one is self.tree.top)]
            if own:
                await self.chmod(chance.choice(own))
        elif draw < 0.55 and not now.below(node):
            await self.remove(directory, name)
        else:
            target = directory if node.is_dir else self._directory()
            new_name = prefix + chance.choice(NAMES)
            replaced = now.names.get((target, new_name))
            if replaced is None or not (replaced.is_dir or node.is_dir or replaced is node):
                await self.rename(directory, name, target, new_name)

    # --- calls -------------------------------------------------------------------------------------------------------

    async def _call(self, call: Awaitable[Any], node: Node | None = None) -> None:
        tree = self.tree
        try:
            ino = await call
        except PosixError as error:
            if error.errno != errno.EIO and not tree.excused:
                raise Broken(f"{tree.now.call}: {error}") from error
            raise
        if node is not None:
            node.ino = ino
        if self.mount.session.session == tree.session:
            tree.end()
        self.world.counts["calls"] += 1

    async def mkdir(self, directory: Node, name: bytes) -> Node:
        node = Node(stat.S_IFDIR)
        self.tree.begin(f"mkdir {directory.ino}/{name}", {(directory, name): node}, {node: 0o755})
        await self._call(self.mount.programs.mkdir(directory.ino, name), node)
        return node

    async def symlink(self, directory: Node, name: bytes) -> Node:
        node = Node(stat.S_IFLNK)
        self.tree.begin(f"symlink {directory.ino}/{name}", {(directory, name): node}, {node: 0o777})
        await self._call(self.mount.programs.symlink(directory.ino, name, b"target"), node)
        return node

    async def create(self, directory: Node, name: bytes, data: bytes | None = None) -> Node:
        node, programs = Node(stat.S_IFREG), self.mount.programs
        data = self.chance.choice((b"", b"data", LARGE)) if data is None else data

        async def write() -> InodeId:
            ino, number = await programs.create(directory.ino, name, os.O_RDWR | os.O_EXCL)
            try:
                if data:
                    await programs.write(number, data)
            finally:
                await programs.close(number)
            return ino

        self.tree.begin(f"create {directory.ino}/{name}", {(directory, name): node}, {node: 0o644})
        await self._call(write(), node)
        return node

    async def link(self, node: Node, directory: Node, name: bytes) -> None:
        self.tree.begin(f"link {node.ino} {directory.ino}/{name}", {(directory, name): node}, {})
        await self._call(self.mount.programs.link(node.ino, directory.ino, name))

    async def remove(self, directory: Node, name: bytes) -> None:
        remove = (
            self.mount.programs.rmdir if self.tree.now.names[directory, name].is_dir else self.mount.programs.unlink
        )
        self.tree.begin(f"remove {directory.ino}/{name}", {(directory, name): None}, {})
        await self._call(remove(directory.ino, name))

    async def rename(self, directory: Node, name: bytes, target: Node, new_name: bytes) -> None:
        node, new = self.tree.now.names[directory, name], (target, new_name)
        names = {(directory, name): None, new: node}
        self.tree.begin(f"rename {directory.ino}/{name} {target.ino}/{new_name}", names, {})
        await self._call(self.mount.programs.rename(directory.ino, name, target.ino, new_name))

    async def chmod(self, node: Node) -> None:
        mode = 0o700 | (self.tree.now.modes[node] + 1) & 0o77
        self.tree.begin(f"chmod {node.ino} {mode:o}", {}, {node: mode})
        await self._call(self.mount.programs.chmod(node.ino, mode))
