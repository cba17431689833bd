"""The real pyverbs and extension over a library whose calls fail: the process lives, TCP goes on, and verbs return."""

import os
import subprocess
import sys

import pytest

from harness.native import pyverbs_site
from harness.programs import ROOT
from shoalfs.transport.native.compile import LANGUAGE, VERBS

pytestmark = pytest.mark.release  # pyverbs takes minutes to build


@pytest.fixture(scope="module")
def run(tmp_path_factory):
    if obstacle := pyverbs_site.obstacle():
        pytest.skip(obstacle)
    if not any((ROOT / VERBS.folder).glob(f"{VERBS.module}.*so")):  # the headers have come after the installation
        VERBS.compile()
    folder = tmp_path_factory.mktemp("verbs")
    source, library = ROOT / "tests/harness/native/verbs_library.c", folder / "verbs_library.so"
    subprocess.run(["gcc", *LANGUAGE, "-Wall", "-Werror", "-fPIC", "-shared", source, "-o", library], check=True)
    environment = {**os.environ, "PYTHONPATH": f"{pyverbs_site.site()}:{ROOT}/tests", "LD_PRELOAD": str(library)}

    def run(fault):
        command = [sys.executable, "-m", "harness.native.verbs_library_driver", fault]
        done = subprocess.run(command, env=environment, capture_output=True, text=True, check=False, timeout=600)
        assert done.returncode == 0, (done.stdout[-100:], done.stderr[-3000:])
        assert "Exception ignored" not in done.stderr, done.stderr[-3000:]
        return done.stdout

    return run


@pytest.mark.parametrize("fault", ["each_call", "reload", "unnoticed_reload", "no_shared_receives"])
def test_calls_go_on_and_end_up_on_verbs(run, fault):
    run(fault)


def test_cards_that_fail_matter_only_if_they_are_configured(run):
    assert run("other_cards").startswith("broken0: Failed to open")


def test_connections_beyond_a_share_of_the_descriptors_use_tcp(run):
    assert run("few_descriptors") == "the limit of open files allows no more queue pairs\n"
