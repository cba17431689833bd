"""A cluster and two mounts whose extensions have sanitizers, under racing programs."""

import compileall
import random
import shutil
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

import shoalfs
from harness.cluster import Cluster, require_fuse
from harness.native.sanitizers import each_sanitizer, flags_of, prefix_of
from harness.posix.exerciser import Exerciser
from harness.workloads import races
from shoalfs.transport.native.compile import EXTENSIONS

SIZES = (*[0, 100, 3_000, 20_000, 110_000] * 8, 9 << 20)


def build(sanitizer: str, place: Path) -> None:
    package = place / "shoalfs"
    shutil.copytree(Path(shoalfs.__file__).parent, package, ignore=shutil.ignore_patterns("*.so"))
    compileall.compile_dir(package, quiet=1)
    for extension in EXTENSIONS:
        extension.compile(package / extension.folder, flags_of(sanitizer))


def work(here: Path, there: Path) -> None:
    def hand_over(seed: int) -> None:
        writer, reader = (here, there) if seed % 2 else (there, here)
        chance = random.Random(seed)
        files = {f"{seed}/{number}": chance.randbytes(size) for number, size in enumerate(SIZES)}
        (writer / str(seed)).mkdir()
        for name, data in files.items():
            (writer / name).write_bytes(data)
        assert all((reader / name).read_bytes() == data for name, data in files.items())
        shutil.rmtree(writer / str(seed))

    with ThreadPoolExecutor(6) as pool:
        list(pool.map(hand_over, range(6)))
    Exerciser(str(here / "file"), 1, [str(there / "file")]).run(200)
    (here / "races").mkdir()
    subprocess.run([sys.executable, "-I", races.__file__, here / "races", there / "races", "10"], check=True)


@pytest.mark.release
@pytest.mark.timeout(1800)
@each_sanitizer
def test_real_mounts_give_no_report(sanitizer: str, tmp_path: Path):
    require_fuse()
    build(sanitizer, tmp_path)
    shoal = [*prefix_of(sanitizer, tmp_path / "report"), f"PYTHONPATH={tmp_path}", sys.executable, "-m", "shoalfs"]
    try:
        with Cluster() as cluster:
            there = cluster.root / "there"
            try:
                for words in ("up", cluster.point), ("mount", there, "-o", "receivers=8"):
                    subprocess.run([*shoal, *words, "--state", cluster.state, "--mkdir", "-d"], check=True)
                servers = [record.process for record in cluster.records() if record.kind in ("mds", "chunkserver")]
                for process in (*servers, *map(cluster.process_at, (cluster.point, there))):
                    assert f"{tmp_path}/shoalfs/" in Path(f"/proc/{process.pid}/maps").read_text()
                work(cluster.point, there)
            finally:
                if there.is_mount():
                    cluster.run("umount", there)  # the cluster has no record of it
            cluster.down()
    finally:
        reports = "".join(path.read_text() for path in tmp_path.glob("report.*"))
        assert not reports, reports
