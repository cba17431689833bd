"""Runs the tests of the chunkserver's native threads and of the transport under sanitizers."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from shoalfs.transport.native.compile import CHUNKSERVER, PAYLOADS

PYTEST_WITH_LIBRARY = """
import sys, pytest, shoalfs.chunkserver.native as native, shoalfs.transport.carriers as carriers
for package in (native, carriers):
    package.__path__.insert(0, sys.argv[1])
code = pytest.main(sys.argv[2:])
assert all(one.__file__.startswith(sys.argv[1]) for one in (native._chunk_reads, carriers._payloads))
sys.exit(code)
"""


@pytest.mark.long
@pytest.mark.parametrize(("sanitizers", "runtime"), [("address,undefined", "libasan.so"), ("thread", "libtsan.so")])
def test_native_reads_under_sanitizers(tmp_path_factory, sanitizers, runtime):
    place = tmp_path_factory.mktemp("san")
    for extension in (CHUNKSERVER, PAYLOADS):
        extension.compile(place, ("-Werror", f"-fsanitize={sanitizers}", "-fno-sanitize-recover=all", "-O1"))
    preload = subprocess.check_output(["gcc", f"-print-file-name={runtime}"], text=True).strip()
    assert os.path.isabs(preload), f"NOT TESTED: no {runtime} beside this gcc"
    environment = [
        f"LD_PRELOAD={preload}",
        "ASAN_OPTIONS=detect_leaks=0:verify_asan_link_order=0",  # the interpreter does not free everything at its end
        "TSAN_OPTIONS=halt_on_error=1:ignore_noninstrumented_modules=1",  # it cannot see OpenSSL's atomic operations
    ]
    tests = [
        Path(__file__).with_name("test_native_reads.py"),
        Path(__file__).parents[2] / "transport/carriers/test_tls_records.py",
        Path(__file__).parents[2] / "transport/carriers/test_tls_handshake.py",
        Path(__file__).parents[2] / "transport/carriers/test_payloads.py",
        Path(__file__).parents[2] / "transport/rpc/test_reactor.py",
    ]
    if sanitizers != "thread":
        fuzzers = Path(__file__).parents[3] / "property/transport"
        tests += [
            Path(__file__).parents[2] / "transport/wire",
            fuzzers / "test_frames.py",
            fuzzers / "test_session_machine.py",
        ]
        environment.append("PYTHONMALLOC=malloc")
    tests += ["-qx", "--capture=sys", f"--basetemp={place}/t"]
    # The ThreadSanitizer of gcc 12 needs addresses that newer kernels choose only without randomisation.
    command = ["setarch", "-R", "env", *environment, sys.executable, "-c", PYTEST_WITH_LIBRARY, place, *tests]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
