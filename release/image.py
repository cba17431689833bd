"""The container image: a few of Debian's packages and the tree, in an archive for docker, podman, skopeo and ctr."""

import gzip
import hashlib
import json
import os
import shutil
from pathlib import Path
from typing import Final

from release import formats, inputs
from release.inputs import HOME, Processor
from release.steps import VERSION, WORK, emptied, run, sha256, tar

NAME: Final = f"localhost/shoalfs:{VERSION}"
ENTRYPOINT: Final = ["tini", "-s", "--", "shoal"]
"""Mounts detach from the process that starts them: tini reaps them."""
_OCI: Final = "application/vnd.oci.image"
_FILES: Final = {
    "etc/passwd": "root:x:0:0:root:/root:/bin/sh\nnobody:x:65534:65534:nobody:/nonexistent:/bin/false\n",
    "etc/group": "root:x:0:\nnogroup:x:65534:\n",
    "etc/nsswitch.conf": "passwd: files\ngroup: files\nhosts: files dns\n",
}


def build(built: Path, processor: Processor, dist: Path) -> Path:
    stage = emptied(WORK / "stage")
    layout, blobs = stage / "layout", emptied(stage / "layout/blobs/sha256")

    def blob(file: Path, kind: str) -> dict[str, object]:
        digest, size_bytes = sha256(file), file.stat().st_size
        file.rename(blobs / digest)
        return {"mediaType": f"{_OCI}.{kind}", "digest": f"sha256:{digest}", "size": size_bytes}

    def described(content: object, kind: str) -> dict[str, object]:
        (stage / "blob").write_text(json.dumps(content))
        return blob(stage / "blob", f"{kind}.v1+json")

    packed = tar(_root(built, processor, stage), stage / "layer.tar.gz", ".")
    with gzip.open(packed) as file:
        rootfs = {"type": "layers", "diff_ids": [f"sha256:{hashlib.file_digest(file, 'sha256').hexdigest()}"]}
    layer, platform = blob(packed, "layer.v1.tar+gzip"), {"os": "linux", "architecture": processor.debian}
    started = {"Entrypoint": ENTRYPOINT, "Env": ["PATH=/usr/sbin:/usr/bin"]}
    config = described({**platform, "config": started, "rootfs": rootfs}, "config")
    parts = {"schemaVersion": 2, "mediaType": f"{_OCI}.manifest.v1+json", "config": config, "layers": [layer]}
    names = {"io.containerd.image.name": NAME, "org.opencontainers.image.ref.name": VERSION}
    manifest = {**described(parts, "manifest"), "platform": platform, "annotations": names}
    config_path, layer_path = (f"blobs/{str(one['digest']).replace(':', '/')}" for one in (config, layer))
    for name, content in {
        "oci-layout": {"imageLayoutVersion": "1.0.0"},
        "index.json": {"schemaVersion": 2, "manifests": [manifest]},
        "manifest.json": [{"Config": config_path, "RepoTags": [NAME], "Layers": [layer_path]}],  # for `docker load`
    }.items():
        (layout / name).write_text(json.dumps(content))
    return tar(layout, dist / f"shoalfs-{VERSION}-image-{processor.debian}.tar", *sorted(os.listdir(layout)))


def _root(built: Path, processor: Processor, stage: Path) -> Path:
    """Build the image's root directory.

    No script of a package runs, so any machine can build it. Scanners find the packages in status.d.
    """
    root = stage / "root"
    status = emptied(root / "var/lib/dpkg/status.d")
    for name in ("bin", "sbin", "lib", "lib64"):
        (root / "usr" / name).mkdir(parents=True)
        (root / name).symlink_to(f"usr/{name}")
    unpack = 'dpkg-deb --fsys-tarfile "$0" | tar -xp --keep-directory-symlink --no-same-owner -C "$1"'
    for package in (inputs.debian_file(*one) for one in inputs.pinned(f"{processor.name}-image.debian")):
        run("bash", "-o", "pipefail", "-c", unpack, package, root)
        (status / package.name.partition("_")[0]).write_text(run("dpkg-deb", "--field", package))
    for name in ("locale", "man", "info"):
        shutil.rmtree(root / "usr/share" / name)
    for name, text in _FILES.items():
        (root / name).write_text(text)
    (root / "etc/mtab").symlink_to("../proc/self/mounts")
    (root / "etc/ssl/certs").mkdir(parents=True)
    shutil.copy(inputs.runtime(processor) / "ssl/cacert.pem", root / "etc/ssl/certs/ca-certificates.crt")
    formats.install(built, root, "/usr/sbin")
    (root / HOME[1:] / "python").symlink_to("package/python")
    return root
