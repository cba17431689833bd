"""The examples in the documentation, run as they are."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

DOCS = Path(__file__).resolve().parents[2] / "docs/guide"


@pytest.mark.parametrize("page", ["python.md", "pytorch.md"])
def test_the_examples_of_a_page_run_in_their_order(cluster, tmp_path, page):
    blocks = re.findall(r"^```python\n(.*?)^```", (DOCS / page).read_text(), re.MULTILINE | re.DOTALL)
    assert len(blocks) >= 4
    program = tmp_path / "examples.py"
    program.write_text(f"MOUNT = {str(cluster.point)!r}\n" + "\n".join(blocks))
    env = {**os.environ, "SHOAL_STATE": str(cluster.state)}
    done = subprocess.run([sys.executable, program], env=env, capture_output=True, text=True, timeout=400, check=False)
    assert done.returncode == 0, done.stderr
