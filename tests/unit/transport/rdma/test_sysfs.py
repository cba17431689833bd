"""The port and partition on InfiniBand, with a directory in the place of /sys/class."""

from dataclasses import replace

import pytest

from shoalfs.transport.rdma import sysfs
from shoalfs.transport.rdma.port_table import DevicePort, Fabric, Gid, NoVerbs

IP = "127.0.0.1"
# The first only manages a switch.
RATES = {"mlx5_0": "100 Gb/sec (2X HDR)", "mlx5_1": "400 Gb/sec (4X NDR)", "mlx5_2": "200 Gb/sec (4X HDR)"}
TABLE = [
    DevicePort(name, 1, "active", True, 5, 7, (Gid(0, bytes.fromhex(f"fe80{number:028x}"), False),))
    for number, name in enumerate(RATES)
]


def write(directory, **files):
    directory.mkdir(parents=True, exist_ok=True)
    for name, text in files.items():
        (directory / name).write_text(f"{text}\n")


@pytest.fixture
def classes(tmp_path):
    for name, rate in RATES.items():
        write(tmp_path / f"infiniband/{name}/ports/1", rate=rate)
        keys = {"0": "0x7fff", "1": "0x0005", "2": "0x8005", "3": "0x0000", "10": "0x0006"}
        write(tmp_path / f"infiniband/{name}/ports/1/pkeys", **keys)
    write(tmp_path / "net/lo", type=772)
    return tmp_path


def as_ipoib(classes, key):
    """The loopback interface, as one of mlx5_2."""
    address, broadcast = (
        bytes(4) + TABLE[2].gids[0].gid,
        bytes.fromhex(f"00ffffffff12401b{key:04x}000000000000ffffffff"),
    )
    write(classes / "net/lo", type=32, address=address.hex(":"), broadcast=broadcast.hex(":"))


def found(classes, table=TABLE, **fabric):
    port = sysfs.find_port(table, IP, Fabric(**fabric), classes)
    return port.device, port.partition_index, port.is_guess


@pytest.mark.parametrize(("key", "index"), [(0xFFFF, 0), (0x8005, 2), (0x8006, 10)])
def test_ipoib_interface_gives_the_port_and_the_partition(classes, key, index):
    as_ipoib(classes, key)
    assert found(classes) == ("mlx5_2", index, False)


def test_configuration_goes_before_the_interface(classes):
    as_ipoib(classes, 0x8005)
    assert found(classes, partition=6) == ("mlx5_2", 10, False)
    assert found(classes, device="mlx5_0") == ("mlx5_0", 0, False)


def test_address_on_another_network_gets_the_fastest_port(classes):
    assert found(classes) == ("mlx5_1", 0, True)


def test_inactive_port_of_the_interface_is_not_replaced(classes):
    as_ipoib(classes, 0xFFFF)
    with pytest.raises(NoVerbs, match="the port of lo is not active"):
        found(classes, [*TABLE[:2], replace(TABLE[2], state="down")])


@pytest.mark.parametrize("key", [0x8007, 0x8000])
def test_missing_partition_is_named_with_the_keys_of_the_port(classes, key):
    with pytest.raises(NoVerbs, match=f"not in the partition {key:#06x}; its keys are 0x7fff, 0x0005, 0x8005, 0x0006"):
        found(classes, partition=key)


def test_devices_without_a_driver_are_named(classes):
    with pytest.raises(NoVerbs, match="the kernel has mlx5_0, mlx5_1, mlx5_2"):
        found(classes, [])


def test_interface_is_found_by_its_address():
    assert [sysfs.interface_of(ip) for ip in (IP, "192.0.2.1", "2001:db8::1")] == ["lo", "", ""]
