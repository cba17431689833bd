"""A machine whose pages have 64 KiB, where libfuse allows writes of 16 MiB."""

import errno
import os
import shutil
import socket
import struct
import subprocess
import sysconfig
from pathlib import Path

import pytest

from shoalfs.base.limits import FUSE_IO_BYTES_MAX, KIB, MIB
from shoalfs.fs.fuse.kernel_cache import refuse_requests
from shoalfs.transport.native.compile import LANGUAGE, ROOT

NATIVE = Path(__file__).parents[4] / "fs/native"
PROGRAM = r"""
#define getpagesize large_page
#define fuse_session_fd no_session
#include "core/handshake.c"
#include <stdio.h>

int large_page(void) { return 65536; }
int no_session(struct fuse_session *session) { return -1; }

int main(void)
{
    struct handshake terms = {0};
    struct { struct fuse_out_header header; struct fuse_init_out body; } reply = {
        .body = {.max_write = 16 << 20, .max_pages = 256}};

    edit_init(&terms, 0, (unsigned char *)&reply, sizeof reply);
    printf("%u %u %u", reply.body.max_write, terms.write_max, reply.body.max_pages);
}
"""


def test_reply_to_init_allows_no_more_than_the_mount_is_made_for(tmp_path):
    if not shutil.which("cc") or not os.path.isdir("/usr/include/fuse3"):
        assert "CI" not in os.environ, "CI has a compiler and the headers of libfuse"
        pytest.skip("no compiler, or no headers of libfuse")
    (tmp_path / "main.c").write_text(PROGRAM)
    build = ["cc", *LANGUAGE, "-D_FILE_OFFSET_BITS=64", f"-I{NATIVE}", f"-I{ROOT}", "-I/usr/include/fuse3", "main.c"]
    subprocess.run(build, cwd=tmp_path, check=True)
    found = [int(word) for word in subprocess.check_output([tmp_path / "a.out"]).split()]
    assert found == [FUSE_IO_BYTES_MAX, FUSE_IO_BYTES_MAX, FUSE_IO_BYTES_MAX // (64 * KIB)]


def test_waiting_request_is_refused_although_the_kernel_wants_a_larger_buffer(monkeypatch):
    def read(fd, size_bytes, read=os.read):
        if size_bytes < 16 * MIB + 80:  # as fuse_dev_do_read
            raise OSError(errno.EINVAL, os.strerror(errno.EINVAL))
        return read(fd, size_bytes)

    kernel, ours = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    with kernel, ours, monkeypatch.context() as patch:
        patch.setattr(os, "read", read)
        kernel.send(struct.pack("=IIQ", 16, 3, 77))
        refuse_requests(ours.fileno())
        assert struct.unpack("=IiQ", kernel.recv(100, socket.MSG_DONTWAIT)) == (16, -errno.EIO, 77)


CACHED_RANGE = r"""
#define getpagesize large_page
#define syscall cachestat_of_test
#define fcntl going_direct
#include "node_cache_files.c"
#include <stdarg.h>

static uint64_t cached_pages;

int large_page(void) { return 65536; }
int going_direct(int fd, int command, ...) { return -printf("disk "); }

long cachestat_of_test(long number, ...)
{
    va_list rest;

    va_start(rest, number);
    va_arg(rest, int);
    va_arg(rest, void *);
    *va_arg(rest, uint64_t *) = cached_pages;
    return 0;
}

int main(void)
{
    for (cached_pages = 15; cached_pages <= 16; cached_pages++)
        printf("%d ", (int)cached_pages + read_directly(0, &(struct place){.length = 1 << 20}, NULL));
}
"""


def test_chunk_in_the_page_cache_is_not_read_from_the_disk(tmp_path):
    (tmp_path / "main.c").write_text(CACHED_RANGE)
    folders = [f"-I{folder}" for folder in (ROOT / "fs/engine", ROOT, sysconfig.get_path("include"))]
    only_used = ["-ffunction-sections", "-Wl,--gc-sections"]
    subprocess.run(["cc", *LANGUAGE, *folders, *only_used, "main.c"], cwd=tmp_path, check=True)
    assert subprocess.check_output([tmp_path / "a.out"]) == b"disk 15 16 "
