"""The sanitizers' options hide no race of ours."""

import subprocess
import sys

import pytest

from harness.native.sanitizers import THREADS, flags_of, prefix_of

RACE = """
#include <pthread.h>
#include <stdatomic.h>
#include <string.h>
#include <unistd.h>
char shared[64], source[64];
static atomic_int copied; /* relaxed, so it orders nothing for the sanitizer */
static void *copy(void *unused)
{
    memcpy(shared, source, sizeof shared);
    atomic_store_explicit(&copied, 1, memory_order_relaxed);
    return NULL;
}
void race(void)
{
    pthread_t thread;
    pthread_create(&thread, NULL, copy, NULL);
    while (!atomic_load_explicit(&copied, memory_order_relaxed))
        usleep(1000);
    copy(NULL);
    pthread_join(thread, NULL);
}
"""


@pytest.mark.long
def test_race_in_memcpy_is_reported(tmp_path):
    library = tmp_path / "race.so"
    build = ["gcc", *flags_of(THREADS), "-shared", "-fPIC", "-xc", "-", "-o", library]
    subprocess.run(build, input=RACE, text=True, check=True)
    command = [*prefix_of(THREADS), sys.executable, "-Sc", f"import ctypes; ctypes.CDLL('{library}').race()"]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode
    assert "data race" in done.stderr
    assert "memcpy" in done.stderr
