"""Runs the tests of the chunkserver's native threads and of the transport under sanitizers."""

from pathlib import Path

import pytest

from harness.native.sanitizers import MEMORY, each_sanitizer, run_sanitized
from shoalfs.transport.native.compile import CHUNKSERVER, PAYLOADS


@pytest.mark.release
@each_sanitizer
def test_native_reads_under_sanitizers(tmp_path_factory, sanitizer):
    transport, fuzzers = (Path(__file__).parents[3] / tier / "transport" for tier in ("unit", "property"))
    tests = [
        Path(__file__).with_name("test_native_reads.py"),
        transport / "carriers/test_tls_records.py",
        transport / "carriers/test_tls_handshake.py",
        transport / "carriers/test_payloads.py",
        transport / "rpc/test_reactor.py",
    ]
    if sanitizer == MEMORY:
        tests += [transport / "wire", fuzzers / "test_frames.py", fuzzers / "test_session_machine.py"]
    run_sanitized(sanitizer, tmp_path_factory.mktemp("san"), [CHUNKSERVER, PAYLOADS], *tests)
