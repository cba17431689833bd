"""Reads the table of RDMA devices and their ports, and closes what pyverbs has opened. Uses pyverbs."""

import ctypes
import ipaddress
import logging
from collections.abc import Iterator
from contextlib import contextmanager
from enum import EnumType
from types import SimpleNamespace
from typing import Any, Final

from pyverbs.device import Context, get_device_list
from pyverbs.pyverbs_error import PyverbsError

from shoalfs.transport.rdma.port_table import DevicePort, Gid, NoVerbs

try:
    from pyverbs import enums
except ImportError:  # from release 59
    from pyverbs import libibverbs_enums as enums

__all__ = ["DeviceTable", "as_no_verbs", "release", "verbs"]

log: Final = logging.getLogger("shoal.transport.rdma")

# The constants by their names in C. Built with Cython 3.1 or newer, the module has only those of unnamed enums.
_KINDS: Final[list[Any]] = [one for one in vars(enums).values() if isinstance(one, EnumType)]
verbs: Final = SimpleNamespace(
    vars(enums) | {name: int(member) for kind in _KINDS for name, member in kind.__members__.items()}
)

_STATES: Final = {
    getattr(verbs, name): name.removeprefix("IBV_PORT_").lower()
    for name in ("IBV_PORT_NOP", "IBV_PORT_DOWN", "IBV_PORT_INIT", "IBV_PORT_ARMED", "IBV_PORT_ACTIVE")
}


@contextmanager
def as_no_verbs(device: str) -> Iterator[None]:
    try:
        yield
    except PyverbsError as error:
        raise NoVerbs(f"{device}: {error}") from error


def release(thing: Any) -> bool:
    """Close an object of pyverbs. False: that has failed, as it does with EIO once the device was removed
    (ibv_open_device(3)). The object is then never freed: its destructor would try again, and crash if its context has
    been closed meanwhile."""
    try:
        thing.close()
    except PyverbsError as error:
        log.debug("%s", error)
        ctypes.pythonapi.Py_IncRef(ctypes.py_object(thing))
        return False
    return True


class DeviceTable:
    """Keeps the devices open that it has listed: opening one holds the interpreter's lock for milliseconds, and mlx5
    reads all of /proc/cpuinfo each time."""

    def __init__(self) -> None:
        self._contexts: dict[str, Any] = {}

    def read(self, wanted: str = "") -> list[DevicePort]:
        """The ports of the device ``wanted`` if that exists, else of all, in the library's order. A device that fails
        is left out. Raises NoVerbs if all do."""
        with as_no_verbs("RDMA devices"):
            names = [device.name.decode() for device in get_device_list()]
        for gone in self._contexts.keys() - names:
            release(self._contexts.pop(gone))
        found: list[DevicePort] = []
        failures = []
        for name in [wanted] if wanted in names else names:
            try:
                found += self._ports(name)
            except PyverbsError as error:
                failures.append(f"{name}: {error}")
                log.debug("%s", failures[-1])
        if failures and not found:
            raise NoVerbs(failures[0])
        return found

    def close(self) -> None:
        while self._contexts:
            release(self._contexts.popitem()[1])

    def _ports(self, name: str) -> list[DevicePort]:
        if name in self._contexts:
            try:
                return _ports(self._contexts[name], name)
            except PyverbsError:  # it may be of a driver that was reloaded since
                release(self._contexts.pop(name))
        self._contexts[name] = Context(name=name)
        return _ports(self._contexts[name], name)


def _ports(context: Any, name: str) -> list[DevicePort]:
    ports = [context.query_port(number + 1) for number in range(context.query_device().phys_port_cnt)]
    # The table is that of all ports. Without RoCE, and on a representor, it has no room, and asking for it fails.
    entries = context.query_gid_table(room) if (room := sum(port.gid_tbl_len for port in ports)) else []
    return [_port(name, number, port, entries) for number, port in enumerate(ports, 1)]


def _port(name: str, number: int, port: Any, entries: list[Any]) -> DevicePort:
    gids = tuple(
        Gid(
            entry.gid_index,
            ipaddress.IPv6Address(entry.gid_str()).packed,
            entry.gid_type == verbs.IBV_GID_TYPE_ROCE_V2,
        )
        for entry in entries
        if entry.port_num == number
    )
    infiniband = port.link_layer == verbs.IBV_LINK_LAYER_INFINIBAND
    state = _STATES.get(int(port.state), f"state {port.state}")
    return DevicePort(name, number, state, infiniband, port.active_mtu, port.lid, gids)
