"""The examples in the documentation, run as they are printed."""

import importlib.util
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

DOCS = Path(__file__).resolve().parents[2] / "docs/guide"
USER = 41_000
LOOPBACK = {"GLOO_SOCKET_IFNAME": "lo"}

RUN = "import runpy, sys\nfor page in sys.argv[1:]: runpy.run_path(page, run_name='__main__')"
AFTERWARDS = {
    "datasets.md": "assert (samples.tolist(), *labels) == ([4], 'cat') and version.digest in state['files']",
    "python.md": "assert type(client._running().client).__name__ == os.environ['EXPECTED_CLIENT']",
    "checkpoints.md": "assert sorted(os.listdir(run))[1:] == ['latest', 'step-300', 'step-400', 'step-500']\n"
    "dist.destroy_process_group()",
    "mount.md": """
assert [sample for batch in loader for sample in batch] == [b"1"]
save({"step": 1}, "/mnt/shoal/last.pt")
assert torch.load("/mnt/shoal/last.pt") == {"step": 1}
""",
    "pytorch.md": """
class Interrupts:
    def __reduce__(self):
        raise KeyboardInterrupt

try:
    save({"model": model, "loader": loader, "last": Interrupts()}, 200)
except BaseException:
    assert fs.glob("/checkpoints/200.partial-*")
assert load_last({"model": model, "loader": loader}) == 100
""",
}


def examples(page):
    return re.findall(r"^```python\n(.*?)^```", (DOCS / page).read_text(), re.MULTILINE | re.DOTALL)


def run_examples(pages, root, expected_client, *prefix):
    """One process runs all pages, each with names of its own: importing their libraries takes longest."""
    for page in pages:
        blocks = examples(page)
        assert len(blocks) >= (1 if page == "datasets.md" else 2)
        if importlib.util.find_spec("tensorflow") is None:  # test_tf_data.py reports that
            blocks = [block for block in blocks if "tensorflow" not in block]
        program = "\n".join([*blocks, "import os", AFTERWARDS[page]])
        program = program.replace('group("gloo")', 'group("gloo", store=dist.HashStore(), rank=0, world_size=1)')
        (root / f"{page}.py").write_text(program.replace("/mnt/shoal", str(root)))
    env = {name: value for name, value in os.environ.items() if not name.startswith(("SHOAL_", "XDG_"))}
    env |= {"SHOAL_MOUNT": str(root), "HOME": str(root), "USER": "user", "EXPECTED_CLIENT": expected_client}
    env |= LOOPBACK
    env["TORCHINDUCTOR_CACHE_DIR"] = str(root / "cache")
    command = [*prefix, sys.executable, "-c", RUN, *(root / f"{page}.py" for page in pages)]
    done = subprocess.run(command, cwd="/", env=env, capture_output=True, text=True, timeout=400, check=False)
    assert done.returncode == 0, done.stderr


def test_python_examples_run_with_a_direct_connection(there):
    run_examples(["python.md"], there, "AsyncClient")


@pytest.mark.release
def test_checkpoint_examples_run_and_resume_with_two_ranks(there, tmp_path):
    training, by_hand = examples("checkpoints.md")
    blocks = [
        training.replace('group("gloo")', f'group("gloo", "file://{tmp_path}/ranks", rank=RANK, world_size=2)'),
        "trained = model.module.weight.clone()",
        training[training.index("run = ") :],
        "assert saving is None and torch.equal(model.module.weight, trained)",
        by_hand,
        "loader = torch.nn.Linear(1, 1)",
        *(block for block in examples("pytorch.md") if "def load_last" in block),
        AFTERWARDS["checkpoints.md"],
    ]
    program = "\n".join(blocks).replace("/mnt/shoal", str(there))
    env = os.environ | LOOPBACK | {"SHOAL_MOUNT": str(there), "OMP_NUM_THREADS": "1"}
    ranks = [subprocess.Popen([sys.executable, "-c", f"import os; RANK = {n}\n{program}"], env=env) for n in (0, 1)]
    try:
        assert [rank.wait(400) for rank in ranks] == [0, 0]
    finally:
        for rank in ranks:
            rank.kill()
            rank.wait()
    assert len(list(there.glob("run-8/latest/rank-*"))) == len(list(there.glob("checkpoints/100/*.distcp"))) == 2


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can become another user")
@pytest.mark.release
def test_all_examples_run_as_an_ordinary_user(there):
    (there / "train").mkdir()
    (there / "train/0").write_bytes(b"1")
    for path in (there, there / "train", there / "train/0"):
        os.chown(path, USER, USER)
    become = ["setpriv", f"--reuid={USER}", f"--regid={USER}", "--clear-groups"]
    needed = (Path(sys.executable).resolve(), Path(sys.executable), DOCS)
    if not all(above.stat().st_mode & 0o001 for path in needed for above in path.parents):
        # The interpreter is in root's home. This lets the user read it, but neither write nor connect as root.
        become += ["--inh-caps=+dac_read_search", "--ambient-caps=+dac_read_search"]
    (there / "images/train/cat").mkdir(parents=True)
    (there / "images/train/cat/1.jpg").write_bytes(b"meow")
    create = [*become, sys.executable, "-m", "shoalfs", "dataset", "create", "images:v1", "./images"]
    subprocess.run(
        create, cwd=there, env={"PATH": os.defpath, "SHOAL_MOUNT": str(there), "HOME": str(there)}, check=True
    )
    run_examples(
        ["python.md", "mount.md", "checkpoints.md", "pytorch.md", "datasets.md"], there, "MountClient", *become
    )
