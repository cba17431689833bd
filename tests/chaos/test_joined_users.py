"""An ordinary user on a client that has joined over TLS, and whose key only root can read."""

import json
import shlex
import stat
import sys
from pathlib import Path

import pytest

from chaos.test_machines import KEYS, make_machines  # noqa: F401

pytestmark = pytest.mark.long

AS_USER = "setpriv --reuid 1000 --regid 1000 --clear-groups"
PROGRAM = f"""
import errno, json, multiprocessing, operator
import fsspec, shoalfs

def failure(call, *arguments):
    try:
        call(*arguments)
    except OSError as error:
        return errno.errorcode[error.errno]

client = shoalfs.connect()
client.write("/team/a", bytes(300_000))
with multiprocessing.get_context("spawn").Pool(1) as pool:
    in_child = len(pool.apply(operator.methodcaller("read", "/team/a"), (client,)))
print(json.dumps([
    in_child,
    shoalfs.connect("/mnt/shoal/team").stat("/a").uid,
    fsspec.filesystem("shoal").ls("shoal://team", detail=False),
    client.read("/data/b").decode(),
    failure(client.write, "/data/b", b""),
    failure(client.read, "/other/c"),
    failure(open, "{KEYS}/host.key"),
]))
"""


def install_for_all(machine):
    """Python and this checkout may be below a directory that only root enters. On that machine it is replaced by one
    that has nothing else."""
    closed = set()
    for needed in sorted({Path(path).resolve() for path in (sys.base_prefix, sys.prefix, Path(__file__).parents[2])}):
        if found := [above for above in needed.parents if not above.stat().st_mode & stat.S_IXOTH]:
            closed.add(found[-1])
            machine.run(f"umask 022; mkdir -p '/run/open{needed}' && mount --bind '{needed}' '/run/open{needed}'")
    for directory in closed:
        machine.run(f"mount --rbind '/run/open{directory}' '{directory}'")


@pytest.mark.release
def test_user_of_a_joined_client_has_the_rights_of_its_mount(make_machines):  # noqa: F811
    server, train1 = make_machines("server", "train1")
    server.run("shoal up /mnt/shoal -d")
    server.run("cd /mnt/shoal && mkdir -m 777 team data other && umask 0 && printf b >data/b && printf c >other/c")
    server.run("shoal cluster init --grow")
    server.run("shoal quota set /mnt/shoal/team --soft 100KiB")
    server.run("shoal client allow train1 --path /team")
    server.run("shoal client allow train1 --path /data --read-only")
    unnamed = server.attempt("shoal cluster token create client")
    assert "use one with --name train1" in unnamed.stderr
    train1.refuses(unnamed.stdout.strip(), "the name train1 has grants")
    join = server.run("shoal cluster token create client --name train1")
    train1.refuses(f"{join} --name free", "it is for the name train1")
    train1.run(join)
    train1.run("shoal mount -d shoal: /mnt/shoal")
    install_for_all(train1)
    assert train1.path(f"{KEYS}/host.key").exists()

    found = json.loads(train1.run(f"{AS_USER} python -c {shlex.quote(PROGRAM)}"))
    assert found == [300_000, 1000, ["/team/a"], "b", "EROFS", "EACCES", "EACCES"]
    for prefix in (AS_USER, ""):  # root of a client is no operator either
        assert train1.json(f"{prefix} shoal quota get /mnt/shoal/team".strip())["state"] == "grace"
        assert train1.json(f"{prefix} shoal info /mnt/shoal/team/a".strip())["size_bytes"] == 300_000
        assert train1.json(f"{prefix} shoal tier where /mnt/shoal/team".strip())[0]["size_bytes"] == 300_000
    train1.refuses(f"{AS_USER} shoal quota get --user 1000", "Permission denied")
    for command in (
        "snapshot schedule set /mnt/shoal/team --daily 1",
        "scratch set /mnt/shoal/team",
        "tier find /mnt/shoal/team",
        "fsck",
    ):
        train1.refuses(f"{AS_USER} shoal {command}", "this is for operators")
    train1.refuses("shoal session list", "this is for operators")
