"""How much memory a process may still take."""

from pathlib import Path

import pytest

from shoalfs.base.machine_memory import room_bytes

MIB = 1 << 20
GIB = 1 << 30


@pytest.mark.parametrize(
    ("own", "limits", "expected"),
    [
        ("0::/", {}, 8 * GIB),
        ("0::/a/b", {"a/b/memory.max": "max", "a/memory.max": GIB}, GIB),
        ("0::/a/b", {"a/b/memory.high": MIB, "a/memory.max": GIB, "c/memory.max": 1}, MIB),
        ("0::/", {"memory.max": GIB}, GIB),
        ("0::/", {"memory.max": 90, "memory.current": 80, "memory.stat": "file 50\nshmem 30\nactive_file 20"}, 30),
        ("0::/a", {"a/memory.max": 50, "memory.high": 90, "memory.current": 95}, 0),
        (
            "2:memory:/",
            {
                "memory/memory.limit_in_bytes": 90,
                "memory/memory.usage_in_bytes": 80,
                "memory/memory.stat": "inactive_file 1\ntotal_inactive_file 20",
            },
            30,
        ),
        ("3:cpu:/c\n2:memory:/a", {"memory/a/memory.limit_in_bytes": GIB, "c/memory.max": 1}, GIB),
    ],
)
def test_room_is_the_least_of_free_memory_and_all_limits(tmp_path: Path, own: str, limits: dict, expected: int):
    files = {"proc/meminfo": f"MemFree: 1 kB\nMemAvailable: {8 * MIB} kB", "proc/self/cgroup": own}
    for name, text in (files | {f"cgroup/{name}": limit for name, limit in limits.items()}).items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(f"{text}\n")
    assert room_bytes(f"{tmp_path}/proc", f"{tmp_path}/cgroup") == expected
