"""Packs the tree as an archive, a .deb and an .rpm."""

import os
import shutil
from pathlib import Path
from typing import Final

from release import manual, tree
from release.inputs import GLIBC, HOME, Processor
from release.steps import FILES, VERSION, WORK, emptied, run, tar

_SUMMARY: Final = "POSIX parallel filesystem for machine-learning clusters"
_DESCRIPTION: Final = "Servers, mounts, S3 gateway and Kubernetes driver, with their own Python."
_GLIBC: Final = f"{GLIBC[0]}.{GLIBC[1]}"


def archive(built: Path, processor: Processor, dist: Path) -> Path:
    stage, name = emptied(WORK / "stage"), f"shoalfs-{VERSION}-linux-{processor.name}"
    tree.copy(built, stage / name, is_system=False)
    return tar(stage, dist / f"{name}.tar.gz", name)


def install(built: Path, root: Path, helpers: str) -> list[str]:
    """Put the files of a system package below ``root``. ``helpers``: where mount(8) looks. Returns what it owns."""
    package = f"{HOME}/package"
    tree.copy(built, root / package[1:], is_system=True)
    links = {f"{helpers}/{name}": f"{package}/bin/{name}" for name in tree.COMMANDS if name != "shoal"}
    links |= {f"/usr/share/{name}": f"{package}/share/{name}" for name in (manual.PAGE, *manual.COMPLETIONS.values())}
    links["/usr/share/doc/shoalfs"] = f"{package}/share/licenses"
    for name, target in links.items():
        (root / name[1:]).parent.mkdir(parents=True, exist_ok=True)
        os.symlink(target, root / name[1:])
    # Units start it. It is no link, because SELinux chooses the domain of a service by the label of the file itself.
    (root / "usr/bin").mkdir(exist_ok=True)
    shutil.copy(root / package[1:] / "bin/shoal", root / "usr/bin")
    return [HOME, "/usr/bin/shoal", *links]


def _script(action: str) -> str:
    return f"set -e\n{(FILES / 'activate.sh').read_text()}\n{action}\n"


def deb(built: Path, processor: Processor, dist: Path) -> Path:
    stage, target = emptied(WORK / "stage"), dist / f"shoalfs_{VERSION}_{processor.debian}.deb"
    install(built, stage, "/sbin")  # Debian 11 and Ubuntu 20.04 may have it apart from /usr
    fields = {
        "Package": "shoalfs",
        "Version": VERSION,
        "Architecture": processor.debian,
        "Maintainer": "the shoalfs project",
        "Installed-Size": run("du", "--apparent-size", "-sk", stage).split()[0],
        "Depends": f"libc6 (>= {_GLIBC}), libstdc++6, fuse3, ca-certificates",
        "Section": "net",
        "Priority": "optional",
        "Description": f"{_SUMMARY}\n {_DESCRIPTION}",
    }
    (stage / "DEBIAN").mkdir()
    (stage / "DEBIAN/control").write_text("".join(f"{key}: {value}\n" for key, value in fields.items()))
    scripts = {"postinst": "activate", "postrm": 'case "$1" in remove | purge) deactivate ;; esac'}
    for name, action in scripts.items():
        (stage / "DEBIAN" / name).write_text(f"#!/bin/sh\n{_script(action)}")
        (stage / "DEBIAN" / name).chmod(0o755)
    run("dpkg-deb", "--root-owner-group", "-Zgzip", "-z6", "--build", stage, target)
    return target


def rpm(built: Path, processor: Processor, dist: Path) -> Path:
    stage, target = emptied(WORK / "stage"), dist / f"shoalfs-{VERSION}-1.{processor.name}.rpm"
    owned = install(built, stage / "root", "/usr/sbin")
    sections = {
        "description": _DESCRIPTION,
        "files": "\n".join(["%defattr(-,root,root,-)", *owned]),
        "posttrans": _script("activate"),
        "postun": _script('[ "$1" != 0 ] || deactivate'),
    }
    (stage / "spec").write_text(
        f"Name: shoalfs\nVersion: {VERSION}\nRelease: 1\nSummary: {_SUMMARY}\nLicense: Apache-2.0\n"
        f"AutoReqProv: no\nRequires: glibc >= {_GLIBC}, libstdc++, fuse3, ca-certificates\n"
        + "".join(f"\n%{name}\n{text}\n" for name, text in sections.items())
    )
    macros = {
        "_topdir": stage,
        "_dbpath": stage / "database",
        "_rpmdir": dist,
        "_rpmfilename": target.name,
        "_binary_payload": "w6.gzdio",
        "_build_id_links": "none",
        "_buildhost": "localhost",
        "__os_install_post": "%{nil}",
    }
    defined = [f"--define={name} {value}" for name, value in macros.items()]
    run("rpmbuild", "-bb", f"--target={processor.name}-linux", "--buildroot", stage / "root", *defined, stage / "spec")
    return target
