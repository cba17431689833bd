"""`shoal info PATH`: shows what the cluster stores for a path, down to the targets of every chunk."""

import os
import stat
from collections import Counter
from dataclasses import dataclass
from typing import Annotated, Any

import typer

from shoalfs.base.errors import PosixError, UserError
from shoalfs.base.ids import chunk_pg
from shoalfs.base.limits import FILE_SIZE_BYTES_MAX
from shoalfs.cli.options import ClusterOptions
from shoalfs.cli.output import Format, OutputOption, print_json, print_line, print_table
from shoalfs.cli.readable import size
from shoalfs.host import mount_attributes as attributes
from shoalfs.host import typed_paths, usable_mounts
from shoalfs.host.connection import Operator, call
from shoalfs.host.mount_attributes import Described
from shoalfs.mds.messages import (
    GET_EXTENTS,
    GET_MAP,
    NOT_CUT_OFF,
    RESOLVE,
    ClusterMap,
    Extent,
    GetExtents,
    GetMap,
    Inode,
    ResolvePath,
    Storage,
)

_TYPES = {
    stat.S_IFREG: "file",
    stat.S_IFDIR: "directory",
    stat.S_IFLNK: "symlink",
    stat.S_IFIFO: "fifo",
    stat.S_IFSOCK: "socket",
    stat.S_IFCHR: "character device",
    stat.S_IFBLK: "block device",
}


@dataclass(frozen=True)
class StoredFile:
    """What the metadata service has for one inode."""

    inode: Inode
    extents: tuple[Extent, ...]
    map: ClusterMap


def info(
    cluster: ClusterOptions,
    path: Annotated[str, typer.Argument(metavar="PATH", help=f"A path {typed_paths.HELP}.")],
    output: OutputOption = Format.TABLE,
) -> None:
    """Show the inode of a path, its extents, and the targets that store them. A symlink is not followed. Users who
    are not operators see everything except the extents."""
    found = typed_paths.read_path(path, follow=False)
    mount, inside, cluster = found.mount, found.path, cluster.at(found)
    try:
        with typed_paths.naming_both_readings(found):
            stored = call(cluster.locate(found), lambda operator: ask(operator, os.fsencode(inside)))
        exact = as_json(path, stored)
    except Exception as error:
        if cluster.is_named or mount is None or not usable_mounts.may_answer(error, mount):
            raise
        exact = _ask_mount(found.local) | {"path": path}
    if output is Format.JSON:
        print_json(exact)
    else:
        _print(exact)


async def ask(operator: Operator, path: bytes) -> StoredFile:
    """Fetch what the cluster stores for a path.

    Raises PosixError(ENOENT) if there is no such path, and transport errors.
    """
    try:
        inode = (await operator.leader.call(RESOLVE, ResolvePath(path))).body.inode
    except PosixError as error:
        raise PosixError(error.errno, f"info: {os.fsdecode(path)} in the cluster: {error}") from error
    map_ = (await operator.leader.call(GET_MAP, GetMap())).body
    extents: list[Extent] = []
    offset_bytes, eof = 0, not inode.is_file
    while not eof:
        reply = await operator.leader.call(
            GET_EXTENTS, GetExtents(inode.ino, offset_bytes, FILE_SIZE_BYTES_MAX - offset_bytes)
        )
        page = reply.body
        extents += page.extents
        eof = page.eof or not page.extents
        offset_bytes = extents[-1].end_bytes if extents else 0
    return StoredFile(inode, tuple(extents), map_)


def _ask_mount(path: str) -> dict[str, Any]:
    """As :func:`as_json`, but ``extents`` is None. Raises UserError."""
    try:
        found = attributes.read(path, attributes.INODE, attributes.Described, follow=False)
        places = attributes.read(path, attributes.PLACES, dict[str, int], follow=False)
    except OSError as error:
        raise UserError(f"info: {path}: {error.strerror}: name a path that you can reach") from error
    return _of_inode(path, found, places if found.inode.extents else {}) | {"extents": None}


def as_json(path: str, stored: StoredFile) -> dict[str, Any]:
    """Everything that is shown, with exact values. Keys are only ever added."""
    extents = [_extent(extent, stored.map) for extent in stored.extents]
    return _of_inode(path, Described.of(stored.inode, stored.map), _places(stored)) | {"extents": extents}


def _of_inode(path: str, found: Described, places: dict[str, int]) -> dict[str, Any]:
    inode = found.inode
    inline = inode.is_file and inode.storage is Storage.INLINE
    return {
        "path": path,
        "ino": inode.ino,
        "type": _TYPES.get(stat.S_IFMT(inode.mode), "unknown"),
        "mode": f"{stat.S_IMODE(inode.mode):04o}",
        "uid": inode.uid,
        "gid": inode.gid,
        "nlink": inode.nlink,
        "size_bytes": inode.size_bytes,
        "used_bytes": inode.used_bytes,
        "mtime_ns": inode.mtime_ns,
        "ctime_ns": inode.ctime_ns,
        "version": inode.version,
        "data_version": inode.data_version,
        "storage": ("inline" if inline else "extents") if inode.is_file else None,
        "pool": inode.pool,
        "pool_name": found.pool_name,
        "redundancy": found.redundancy,
        "places": places,
        "chunk_bytes": inode.chunk_bytes,
        "extent_count": inode.extents,
        "cut_off_bytes": None if inode.cut_off_bytes == NOT_CUT_OFF else inode.cut_off_bytes,
    }


def _places(stored: StoredFile) -> dict[str, int]:
    """How many bytes of the file are in which pool."""
    pools = {pool.id: pool.name for pool in stored.map.pools}
    names = {group.id: pools[group.pool] for group in stored.map.groups}
    found: Counter[str] = Counter()
    for extent in stored.extents:
        found["metadata" if extent.is_inline else names.get(chunk_pg(extent.chunk), "?")] += extent.length_bytes
    return dict(found)


def _extent(extent: Extent, map_: ClusterMap) -> dict[str, Any]:
    targets = {target.id: target for target in map_.targets}
    group = next((group for group in map_.groups if group.id == chunk_pg(extent.chunk)), None)
    return {
        "offset_bytes": extent.offset_bytes,
        "length_bytes": extent.length_bytes,
        "chunk": f"{extent.chunk:016x}",
        "chunk_offset_bytes": extent.chunk_offset_bytes,
        "chunk_bytes": extent.chunk_bytes,
        "chunk_hash": extent.chunk_hash.hex(),
        "group": chunk_pg(extent.chunk),
        "inline": extent.is_inline,
        "targets": [
            {"id": target.id, "node": target.node, "state": target.state.name.lower()}
            for target in (targets.get(target_id) for target_id in (group.targets if group else ()))
            if target is not None
        ],
    }


def _print(exact: dict[str, Any]) -> None:
    rows = [
        ("inode", f"{exact['ino']}  {exact['type']}  {exact['mode']}  {exact['uid']}:{exact['gid']}"),
        (
            "size",
            f"{exact['size_bytes']} B ({size(exact['size_bytes'])}), {size(exact['used_bytes'])} stored",
        ),
        ("versions", f"{exact['version']}, data {exact['data_version']}"),
    ]
    if exact["storage"] == "inline":
        rows.append(("bytes", "inline, in the metadata"))
    elif exact["storage"] == "extents":
        rows.append(("bytes", f"{exact['extent_count']} extents, chunks of {size(exact['chunk_bytes'])}"))
        if exact["cut_off_bytes"] is not None:
            rows.append(("truncated", f"at {exact['cut_off_bytes']} B; the extents beyond it are being removed"))
    if exact["pool_name"] is not None:
        rows.append(("pool", f"{exact['pool_name']}, {exact['redundancy']}"))
    if exact["places"].keys() - {exact["pool_name"]}:
        rows.append(("data in", ", ".join(f"{name}: {size(count)}" for name, count in exact["places"].items())))
    for name, value in rows:
        print_line(f"{name:<10} {value}")
    if exact["extents"]:
        print_line()
        print_table(
            ("offset", "length", "chunk", "group", "targets"),
            [
                (
                    extent["offset_bytes"],
                    extent["length_bytes"],
                    "inline" if extent["inline"] else extent["chunk"],
                    extent["group"],
                    ", ".join(f"{t['id']} {t['node']} {t['state']}" for t in extent["targets"])
                    or ("metadata" if extent["inline"] else "none"),
                )
                for extent in exact["extents"]
            ],
        )
