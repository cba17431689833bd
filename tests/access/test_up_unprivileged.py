"""`shoal up` and the job of ./demo, for a user who is not root and may not mount."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

import shoalfs
from harness.cluster import COMMAND_S, Cluster
from harness.users import NOBODY

JOB = Path(__file__).parents[2] / "bench/demo/job.py"
AS_USER = ["setpriv", f"--reuid={NOBODY}", f"--regid={NOBODY}", "--clear-groups", "--bounding-set=-sys_admin"]
READS_PYTHON = ["--inh-caps=+dac_read_search", "--ambient-caps=+dac_read_search"]  # it may be in root's home

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="only root can become another user")


@pytest.mark.release
def test_user_without_fuse_owns_and_fills_the_filesystem():
    def python(*arguments, code=0):
        command = [*AS_USER, *READS_PYTHON, sys.executable, *arguments]
        env = {"PATH": os.environ["PATH"], "HOME": str(cluster.root)}
        done = subprocess.run(command, env=env, capture_output=True, text=True, check=False, timeout=2 * COMMAND_S)
        assert done.returncode == code, done.stderr
        return done.stdout

    with Cluster() as cluster:
        os.chown(cluster.root, NOBODY, NOBODY)
        checks = {
            row["topic"]: row for row in json.loads(python("-m", "shoalfs", "doctor", "--all", "-o", "json", code=1))
        }
        assert "--cap-add SYS_ADMIN" in checks["right to mount"]["next"]

        python("-m", "shoalfs", "up", "--no-mount", "--no-ui", "--nodes", "1", "-d", "--state", cluster.state)
        for action in ("fill", "verify"):
            python(JOB, action, "--quick", "--state", cluster.state, "--results", cluster.root)
        with shoalfs.connect(state=str(cluster.state)) as client:
            assert [(one.uid, one.gid) for one in client.stat_many(["/", "/large"])] == [(NOBODY, NOBODY)] * 2
