"""Who lacks the native extension is told what to install, in the words of his distribution."""

import sys

import pytest

from shoalfs.fs.native.packages import FUSE, compiler, install_command, lacking


@pytest.mark.parametrize(
    ("system", "command"),
    [
        ({"ID": "debian"}, "apt install gcc libc6-dev pkg-config libfuse3-dev libssl-dev libxxhash-dev"),
        (
            {"ID": "pop", "ID_LIKE": "ubuntu debian"},
            "apt install gcc libc6-dev pkg-config libfuse3-dev libssl-dev libxxhash-dev",
        ),
        ({"ID": "fedora"}, "dnf install gcc pkgconf-pkg-config fuse3-devel openssl-devel xxhash-devel"),
        (
            {"ID": "almalinux", "ID_LIKE": "rhel centos fedora"},
            (
                "dnf install gcc pkgconf-pkg-config fuse3-devel openssl-devel xxhash-devel "
                "(fuse3-devel and xxhash-devel are in the repository CRB)"
            ),
        ),
        ({"ID": "arch"}, "install the like of gcc libc6-dev pkg-config libfuse3-dev libssl-dev libxxhash-dev"),
        ({}, "install the like of gcc libc6-dev pkg-config libfuse3-dev libssl-dev libxxhash-dev"),
    ],
)
def test_what_the_compiled_part_is_built_with(system, command):
    assert install_command(compiler(), system) == command


def test_headers_of_python_are_named_where_they_are_missing(monkeypatch, tmp_path):
    monkeypatch.setattr("sysconfig.get_path", lambda name: str(tmp_path))
    python = f"python{sys.version_info.major}.{sys.version_info.minor}"
    assert install_command(compiler(), {"ID": "debian"}).endswith(f"libxxhash-dev {python}-dev")
    assert f"{python}-devel" in install_command(compiler(), {"ID": "centos", "ID_LIKE": "rhel fedora"})


def test_a_missing_header_names_its_package():
    assert lacking("checksum.c:6:10: fatal error: xxhash.h: No such file or directory").debian == "libxxhash-dev"
    assert lacking("stream.c:11:10: fatal error: openssl/err.h: No such file or directory").rhel == "openssl-devel"
    assert lacking("No such file or directory: 'gcc'") == compiler()


def test_what_has_one_name_everywhere():
    assert install_command(FUSE, {"ID": "ubuntu", "ID_LIKE": "debian"}) == "apt install fuse3"
    assert install_command(FUSE, {"ID": "rhel", "ID_LIKE": "fedora"}) == "dnf install fuse3"
