"""The system calls of the simulated kernel, after Linux's fs/namei.c and fs/fuse/{dir,readdir}.c, with
default_permissions, auto_inval_data and parallel_dirops. They raise ShoalError.

A file is named by a directory and a name, or by its number as with open_by_handle_at(2).
"""

import errno
import functools
import os
import random
import struct
from collections import Counter, defaultdict
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, nullcontext
from dataclasses import dataclass
from types import SimpleNamespace
from typing import Any

import trio

from shoalfs.base.errors import PosixError
from sim.kernel.device import Device
from sim.kernel.files import File
from sim.kernel.inodes import Inode, InodeTable, Machine, Stamp, Stat
from sim.kernel.threads import Lock, Scheduler

Name = tuple[int, bytes]
_LISTING_BYTES = 4096


@dataclass(eq=False)
class _Dentry:
    inode: Inode | None
    valid_until: float
    epoch: int


def _stat(reply: Any) -> Stat:
    return Stat(reply.st_ino, reply.st_mode, reply.st_size, reply.st_mtime_ns, reply.st_ctime_ns, reply.st_nlink)


def _system_call(function: Any) -> Any:
    @functools.wraps(function)
    async def call(self: Kernel, *arguments: Any) -> Any:
        thread, requests = self.scheduler.current(), self.device.requests
        thread.state = "R"
        try:
            result = await function(self, *arguments)
        finally:
            thread.state = "S"
            thread.inodes.clear()
        self.counts["kernel"] += requests == self.device.requests
        return result

    return call


class Kernel:
    """``counts["kernel"]``: the calls that needed no request."""

    def __init__(self, machine: Machine, chance: random.Random, counts: Counter[str]) -> None:
        self.machine, self.counts = machine, counts
        self.scheduler = Scheduler(random.Random(chance.random()), machine.preemption)
        self.inodes = InodeTable(machine, self.scheduler)
        self.device = Device(self.inodes, self._expire)
        self._dentries: dict[Name, _Dentry] = {}
        self._in_lookup: defaultdict[Name, Lock] = defaultdict(lambda: Lock(self.scheduler))
        self._files: dict[int, File] = {}

    async def _request(self, operation: str, *arguments: object, **options: Any) -> Any:
        handler = getattr(self.device.operations, operation)
        return await self.device.request(handler, *arguments, self.device.caller(), **options)

    # --- names -------------------------------------------------------------------------------------------------------

    @_system_call
    async def lookup(self, name: Name) -> int | None:
        inode = await self._walk(name)
        return None if inode is None else inode.ino

    def reclaim(self) -> None:
        """Memory is short: all files that are not in use go."""
        for name, dentry in list(self._dentries.items()):
            if dentry.inode is None or not self.inodes.is_used(dentry.inode):
                self._drop(name)

    async def _resolve(self, path: Name | int) -> Inode:
        if isinstance(path, tuple):
            if (inode := await self._walk(path)) is None:
                raise PosixError(errno.ENOENT)
            return inode
        if path in self.inodes:
            return self.inodes.hold(self.inodes[path])
        stamp = self.inodes.stamp()
        reply = await self._request("lookup", path, b".")
        return await self.inodes.build(_stat(reply), reply.attr_timeout, stamp)

    async def _permitted(self, path: Name | int) -> Inode:
        """fuse_permission()"""
        inode = await self._resolve(path)
        await self._attributes(inode, "mode")
        return inode

    async def _walk(self, name: Name) -> Inode | None:
        directory = await self._permitted(name[0])
        if (dentry := await self._revalidate(name)) is None:
            async with directory.lock.shared(), self._in_lookup[name].exclusive():
                dentry = await self._lookup(name)
        return dentry.inode

    async def _revalidate(self, name: Name, *, is_forced: bool = False) -> _Dentry | None:
        """fuse_dentry_revalidate(), which needs no lock of the directory."""
        if (dentry := self._dentries.get(name)) is None:
            return None
        inode, stamp = dentry.inode, self.inodes.stamp()
        if dentry.epoch == stamp.epoch:
            if inode is not None:
                self.inodes.hold(inode)
            if trio.current_time() < dentry.valid_until and not is_forced:
                return dentry
            if inode is not None and (reply := await self._request("lookup", *name)).st_ino == inode.ino:
                await inode.change_attributes(_stat(reply), reply.attr_timeout, stamp)
                dentry.valid_until = trio.current_time() + reply.entry_timeout
                return dentry
        if self._dentries.get(name) is dentry:
            self._drop(name)
        return None

    async def _lookup(self, name: Name, *, is_forced: bool = False) -> _Dentry:
        """With the lock of the directory."""
        if (dentry := await self._revalidate(name, is_forced=is_forced)) is not None:
            return dentry
        stamp = self.inodes.stamp()
        reply = await self._request("lookup", *name)
        inode = await self.inodes.build(_stat(reply), reply.attr_timeout, stamp) if reply.st_ino else None
        return self._link(name, inode, reply.entry_timeout, stamp.epoch)

    def _link(self, name: Name, inode: Inode | None, timeout_s: float, epoch: int) -> _Dentry:
        dentry = self._dentries.get(name)
        if dentry is None or dentry.inode is not inode:
            dentry = self._dentries[name] = _Dentry(inode, 0.0, 0)
        dentry.valid_until, dentry.epoch = trio.current_time() + timeout_s, epoch
        return dentry

    async def _expire(self, name: Name) -> None:
        """fuse_reverse_inval_entry() with FUSE_EXPIRE_ONLY"""
        if name[0] in self.inodes:
            directory = self.inodes.hold(self.inodes[name[0]])
            async with directory.lock.exclusive():
                if (dentry := self._dentries.get(name)) is not None:
                    directory.invalidate()
                    dentry.valid_until = 0.0
                    self.counts["expired early"] += 1

    def _drop(self, name: Name) -> None:
        inode = self._dentries.pop(name).inode
        if inode is None or self.inodes.is_used(inode):
            return
        if all(other.inode is not inode for other in self._dentries.values()):
            self.inodes.evict(inode)

    @_system_call
    async def listdir(self, ino: int) -> dict[bytes, int]:
        device, directory = self.device, await self._permitted(ino)
        handle, cookie, found = await self._request("opendir", ino, body=struct.pack("=I", os.O_DIRECTORY)), 0, {}
        try:
            while True:
                async with directory.lock.shared():
                    stamp = self.inodes.stamp()
                    part = await device.request(device.pages.after, handle, cookie, _LISTING_BYTES, device.caller().pid)
                    directory.invalid.add("atime")
                    if not part.entries:
                        return found
                    found |= await self._link_listed(ino, part, stamp)
                cookie = part.entries[-1][2]
        finally:
            device.nursery.start_soon(device.request, device.operations.releasedir, handle)

    async def _link_listed(self, directory: int, part: Any, stamp: Stamp) -> dict[bytes, int]:
        """fuse_direntplus_link(): a name gets the epoch of its installation."""
        found = {}
        for name, shown, _, keeps_name, keeps_attributes in part.entries:
            if name not in (b".", b".."):
                epoch = self.inodes.epoch
                attributes = Stat(*(getattr(shown, field) for field in Stat._fields))
                async with self._in_lookup[directory, name].exclusive():
                    inode = await self.inodes.build(attributes, part.attr_s * keeps_attributes, stamp)
                    self._link((directory, name), inode, part.entry_s * keeps_name, epoch)
                found[name] = shown.ino
        return found

    @asynccontextmanager
    async def _changing(self, ino: int) -> AsyncIterator[None]:
        directory = await self._permitted(ino)
        async with directory.lock.exclusive():
            yield
            directory.invalidate()  # fuse_dir_changed()

    @_system_call
    async def create(self, name: Name, flags: int) -> int:
        """With O_EXCL. Returns the handle."""
        async with self._changing(name[0]):
            if (await self._lookup(name, is_forced=True)).inode is not None:
                raise PosixError(errno.EEXIST)
            epoch = self.inodes.epoch
            opened, reply = await self._request("create", *name, 0o644, flags | os.O_EXCL)
            inode = await self.inodes.build(_stat(reply), reply.attr_timeout, None)
            self._link(name, inode, reply.entry_timeout, epoch)
        return await self._finish_open(inode, opened)

    @_system_call
    async def mkdir(self, name: Name) -> None:
        async with self._changing(name[0]):
            if (await self._lookup(name, is_forced=True)).inode is not None:
                raise PosixError(errno.EEXIST)
            epoch = self.inodes.epoch
            reply = await self._request("mkdir", *name, 0o755)
            inode = await self.inodes.build(_stat(reply), reply.attr_timeout, None)
            self._link(name, inode, reply.entry_timeout, epoch)

    @_system_call
    async def unlink(self, name: Name) -> None:
        async with self._changing(name[0]):
            if (inode := (await self._lookup(name)).inode) is None:
                raise PosixError(errno.ENOENT)
            await self._request("unlink", *name)
            self._unlinked(name, inode)

    @_system_call
    async def rename(self, directory: int, old: bytes, new: bytes, target: int = 0) -> None:
        async with self._changing(directory), self._changing(target) if target else nullcontext():
            target = target or directory
            if (moved := await self._lookup((directory, old))).inode is None:
                raise PosixError(errno.ENOENT)
            replaced = (await self._lookup((target, new), is_forced=self.machine.is_recent)).inode
            await self._request("rename", directory, old, target, new, 0)
            moved.inode.invalidate()
            if replaced is not None:
                self._unlinked((target, new), replaced)
            self._dentries.pop((directory, old), None)
            self._dentries[target, new] = moved

    def _unlinked(self, name: Name, inode: Inode) -> None:
        inode.discard_replies()
        inode.invalidate()
        self._dentries.pop(name, None)

    # --- attributes --------------------------------------------------------------------------------------------------

    @_system_call
    async def stat(self, path: Name | int) -> Stat:
        self.device.in_stat.add(thread := self.scheduler.current().number)
        try:
            return await self._attributes(await self._resolve(path), "mode", "size", "atime")
        finally:
            self.device.in_stat.remove(thread)

    async def _attributes(self, inode: Inode, *fields: str, has_handle: bool = False) -> Stat:
        """fuse_update_get_attr(): the caller gets the reply even if the inode does not."""
        if inode.has_valid(fields):
            return inode.attributes._replace(size_bytes=inode.size_bytes)
        await self.scheduler.preempt()
        stamp = self.inodes.stamp()
        reply = await self._request("getattr", inode.ino, body=struct.pack("=I", has_handle))
        await inode.change_attributes(_stat(reply), reply.attr_timeout, stamp)
        return _stat(reply)

    @_system_call
    async def chmod(self, path: Name | int, mode: int) -> None:
        """fuse_do_setattr() installs every reply, and drops no pages for a new mtime."""
        inode = await self._resolve(path)
        fields = {f"update_{field}": field == "mode" for field in ("mode", "uid", "gid", "size", "atime", "mtime")}
        async with inode.lock.exclusive():
            stamp, wanted = self.inodes.stamp(), SimpleNamespace(st_mode=mode)
            reply = await self._request("setattr", inode.ino, wanted, SimpleNamespace(**fields), None)
            is_overtaken = self.machine.is_recent and inode.attr_version > stamp.attr_version
            await inode.install(_stat(reply), 0.0 if is_overtaken else reply.attr_timeout, is_modified=False)

    # --- files -------------------------------------------------------------------------------------------------------

    @_system_call
    async def open(self, path: Name | int, flags: int) -> int:
        inode = await self._permitted(path)
        return await self._finish_open(inode, await self._request("open", inode.ino, flags))

    async def _finish_open(self, inode: Inode, opened: Any) -> int:
        inode.opens += 1
        self._files[opened.fh] = File(self.device, inode, opened.fh, is_direct=opened.direct_io)
        if not opened.keep_cache:
            await inode.drop_pages()
        return opened.fh

    def inode_of(self, number: int) -> int:
        return self._files[number].inode.ino

    @_system_call
    async def read(self, number: int, offset_bytes: int = 0, length_bytes: int = 1 << 20) -> bytes:
        file = self._files[number]
        assert not file.is_direct, "not modelled"
        await self._attributes(file.inode, "size", has_handle=True)
        await self.scheduler.preempt()
        data = await file.read(offset_bytes, length_bytes)
        self.scheduler.current().reads += 1
        return data

    @_system_call
    async def write(self, number: int, offset_bytes: int | None, data: bytes) -> None:
        """``offset_bytes`` None: the handle has O_APPEND, from its open or by fcntl(2)."""
        file = self._files[number]
        async with file.inode.lock.exclusive():
            file.appends = offset_bytes is None
            write = file.write_direct if file.is_direct else file.write_cached
            await write(file.inode.size_bytes if offset_bytes is None else offset_bytes, data)

    @_system_call
    async def fsync(self, number: int) -> None:
        async with self._files[number].inode.lock.exclusive():
            await self.device.request(self.device.operations.fsync, number, False)

    @_system_call
    async def close(self, number: int) -> None:
        device, file = self.device, self._files.pop(number)
        try:
            await file.inode.lock.wait()
            await device.request(device.operations.flush, number, node=file.inode.ino)
        finally:
            async with file.in_use.exclusive():
                await device.request(device.operations.release, number, node=file.inode.ino)
            file.inode.opens -= 1
            file.inode.has_had_writer &= file.inode.opens > 0
