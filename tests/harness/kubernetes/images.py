"""Container images of a few files, as archives for `ctr images import`."""

import hashlib
import io
import json
import os
import re
import shutil
import subprocess
import tarfile
from pathlib import Path

from release.image import ENTRYPOINT

from harness.kubernetes.node import LINKS, PATH
from harness.machine.clean_trees import package

IS_REAL = "SHOAL_TEST_DIST" in os.environ


def _tar(files: dict[str, bytes], links: dict[str, str]) -> bytes:
    archive = io.BytesIO()
    with tarfile.open(fileobj=archive, mode="w") as tar:
        for name, content in files.items():
            entry = tarfile.TarInfo(name.lstrip("/"))
            entry.size, entry.mode = len(content), 0o755
            tar.addfile(entry, io.BytesIO(content))
        for name, target in links.items():
            entry = tarfile.TarInfo(name)
            entry.type, entry.linkname = tarfile.SYMTYPE, target
            tar.addfile(entry)
    return archive.getvalue()


def _image(name: str, entrypoint: list[str], layer: bytes) -> bytes:
    config = {
        "os": "linux",
        "architecture": {"x86_64": "amd64", "aarch64": "arm64"}[os.uname().machine],
        "config": {"Entrypoint": entrypoint, "Env": [f"PATH={PATH}"]},
        "rootfs": {"type": "layers", "diff_ids": [f"sha256:{hashlib.sha256(layer).hexdigest()}"]},
    }
    manifest = [{"Config": "config.json", "RepoTags": [name], "Layers": ["layer.tar"]}]
    described = {"config.json": json.dumps(config).encode(), "manifest.json": json.dumps(manifest).encode()}
    return _tar({**described, "layer.tar": layer}, {})


def sandbox(name: str) -> bytes:
    """The first process of a pod: sleep(1) with its libraries."""
    program = shutil.which("sleep")
    libraries = re.findall(r"/\S+", subprocess.run(["ldd", program], capture_output=True, text=True, check=True).stdout)
    files = {path: Path(path).read_bytes() for path in (program, *libraries)}
    return _image(name, [program, "infinity"], _tar(files, {}))


def driver(name: str) -> bytes:
    """That of ./package, if it was built for the tests. Otherwise its entry point and no programs: containerd binds
    this machine's into it."""
    if IS_REAL:
        return package("*-image-amd64.tar").read_bytes()
    return _image(name, ENTRYPOINT, _tar({"etc/passwd": b"root:x:0:0::/root:/bin/sh\n", "tmp/.keep": b""}, LINKS))
