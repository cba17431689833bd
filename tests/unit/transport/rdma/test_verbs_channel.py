"""The C that posts and polls, against a peer that breaks the protocol."""

import subprocess

import pytest

from harness.programs import ROOT
from shoalfs.transport.native.compile import LANGUAGE, VERBS, for_this_machine


@pytest.mark.long
def test_fuzzed_messages_under_sanitizers(tmp_path):
    if VERBS not in for_this_machine():
        pytest.skip("the package libibverbs-dev is not installed")
    sources = [
        ROOT / "tests/harness/native/verbs_fuzz.c",
        *(ROOT / f"transport/rdma/verbs_{part}.c" for part in ("flow", "channel")),
    ]
    flags = [*LANGUAGE, "-O1", "-g", "-fsanitize=address,undefined", "-fno-sanitize-recover=all", f"-I{ROOT}"]
    subprocess.run(["gcc", *flags, *sources, "-libverbs", "-o", tmp_path / "fuzz"], check=True)
    # The sanitizers of gcc 12 need addresses that newer kernels choose only without randomisation.
    output = subprocess.check_output(["setarch", "-R", tmp_path / "fuzz", "3000"])
    sent_bytes, received_bytes, violations = map(int, output.split())
    assert min(sent_bytes, received_bytes) > 100 << 20
    assert violations > 1_000
