"""The client's wheel, unpacked in /wheel, beside the cluster of `guest_init`."""

import importlib
import sys
from pathlib import Path

sys.path.insert(0, "/wheel")
shoalfs = importlib.import_module("shoalfs")
erasure = importlib.import_module("shoalfs.base.erasure")
importlib.import_module("shoalfs.fs.engine._read_engine")

data = Path("/srv/tree/large").read_bytes()
with shoalfs.connect() as client:
    assert client.read("/tree/large") == data
    client.write("/by-client", data)
assert Path("/srv/there/by-client").read_bytes() == data

# The host has computed these, so both processors store the same.
fragments = [file.read_bytes() for file in sorted(Path("/fragments").iterdir())]
assert erasure.encode(fragments[:4], 4, 2) == fragments
assert erasure.rebuild(dict(enumerate(fragments[2:], 2)), [0, 1], 4, 2) == fragments[:2]

mapped = Path("/proc/self/maps").read_text()
for name in ("fs/engine/_read_engine", "libraries/libssl", "libraries/libisal", "libraries/libxxhash"):
    assert f"/wheel/shoalfs/{name}" in mapped, name
