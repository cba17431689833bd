"""The command behind ./package."""

import os
import sys
from collections.abc import Iterator
from pathlib import Path

from release import formats, image, pinning, product, tree, wheels
from release.inputs import CLIENT_PYTHONS, PROCESSORS, Processor
from release.steps import ROOT, Failed, emptied, sha256
from release.toolchain import Toolchain


def packages(processor: Processor, dist: Path) -> Iterator[Path]:
    tools = Toolchain(processor)
    built = tree.build(tools)
    for pack in (formats.archive, formats.deb, formats.rpm, image.build):
        yield pack(built, processor, dist)
    for python in CLIENT_PYTHONS:
        yield wheels.build(tools, python, dist)


def main(words: list[str]) -> int:
    os.umask(0o022)
    if words == ["pin"]:
        pinning.pin()
        return 0
    if unknown := [word for word in words if word not in PROCESSORS]:
        print(f"package: unknown argument: {unknown[0]}: see ./package --help", file=sys.stderr)
        return 2
    dist = emptied(ROOT / "dist")
    product.build("sdist", dist)
    for word in dict.fromkeys(words or ["x86_64"]):
        for made in packages(PROCESSORS[word], dist):
            print(f"{made.relative_to(ROOT)}: {made.stat().st_size >> 20} MiB", flush=True)
    (dist / "SHA256SUMS").write_text("".join([f"{sha256(one)}  {one.name}\n" for one in sorted(dist.iterdir())]))
    return 0


try:
    sys.exit(main(sys.argv[1:]))
except Failed as error:
    sys.exit(str(error))
