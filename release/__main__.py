"""The command behind ./package."""

import os
import shutil
import sys
from collections.abc import Collection, Iterator
from functools import cache, partial
from pathlib import Path
from typing import Final

from release import formats, image, pinning, product, tree, wheels
from release.inputs import CLIENT_PYTHONS, PROCESSORS, Processor
from release.steps import ROOT, Failed, emptied, sha256, shown
from release.toolchain import Toolchain

_OF_TREE: Final = {"archive": formats.archive, "deb": formats.deb, "rpm": formats.rpm, "image": image.build}
_FORMATS: Final = (*_OF_TREE, "wheels", "source")


def packages(processor: Processor, wanted: Collection[str], dist: Path) -> Iterator[Path]:
    """Builds only what the wanted formats need."""
    tools = cache(partial(Toolchain, processor))
    built = cache(lambda: tree.build(tools()))
    for name in (one for one in _OF_TREE if one in wanted):
        packed = built()
        with shown(f"{processor.name}/{name}"):
            made = _OF_TREE[name](packed, processor, dist)
        yield made
    for python in CLIENT_PYTHONS if "wheels" in wanted else ():
        with shown(f"{processor.name}/wheel for Python {python}"):
            made = wheels.build(tools(), python, dist)
        yield made


def main(words: list[str]) -> int:
    os.umask(0o022)
    if words == ["pin"]:
        pinning.pin()
        return 0
    if unknown := [word for word in words if word not in (*PROCESSORS, *_FORMATS)]:
        print(f"package: unknown argument: {unknown[0]}: see ./package --help", file=sys.stderr)
        return 2
    wanted = [word for word in words if word in _FORMATS] or _FORMATS
    if "rpm" in wanted and not shutil.which("rpmbuild"):
        raise Failed("package: rpmbuild: missing: `apt install rpm`, or name other formats, as in `./package deb`")
    dist = emptied(ROOT / "dist")
    if "source" in wanted:
        product.build("sdist", dist)
    for word in dict.fromkeys([word for word in words if word in PROCESSORS] or ["x86_64"]):
        for made in packages(PROCESSORS[word], wanted, dist):
            print(f"{made.relative_to(ROOT)}: {made.stat().st_size >> 20} MiB", flush=True)
    (dist / "SHA256SUMS").write_text("".join([f"{sha256(one)}  {one.name}\n" for one in sorted(dist.iterdir())]))
    return 0


if __name__ == "__main__":
    try:
        sys.exit(main(sys.argv[1:]))
    except Failed as error:
        sys.exit(str(error))
