"""The checks of the C files find what they are for, and the generated header is current."""

import re
import signal
import subprocess

import pytest

from runner import c_checks, c_constants
from runner.c_checks import BIN, ROOT
from shoalfs.transport.native.compile import LANGUAGE


def test_header_has_the_constants_of_python():
    assert c_constants.HEADER.read_text() == c_constants.header(), "run python -m tests.runner.c_constants"


def test_no_c_file_defines_a_generated_constant_again():
    defined = re.compile(r"#define (\w+)")
    generated = set(defined.findall(c_constants.HEADER.read_text()))
    files = {path for folder in c_checks.FOLDERS for path in (ROOT / folder).rglob("*.[ch]")} - {c_constants.HEADER}
    assert not [(path, name) for path in files for name in defined.findall(path.read_text()) if name in generated]


@pytest.mark.parametrize(
    ("statement", "is_circle"), [("first(1, 2)", True), ("count++", True), ('x->first("first") /* first */', False)]
)
def test_circle_of_files_is_found(statement, is_circle):
    sources = {
        "a.c": "int count;\nchar *first(int a,\n            int b)\n{\n    second();\n}\n",
        "b.c": f"void second(void)\n{{\n    {statement};\n}}\n",
    }
    assert bool(c_checks.circle(sources)) == is_circle


def test_comma_operator_is_refused_except_in_the_step_of_a_loop(tmp_path):
    (tmp_path / "a.c").write_text("void f(int *a, int *b)\n{\n    for (; *a; a++, b++)\n        *a = 1, *b = 2;\n}\n")
    command = [BIN / "clang-tidy", "--experimental-custom-checks", f"--config-file={ROOT}/.clang-tidy", "a.c", "--"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert re.findall(r"a\.c:(\d+):\d+: error: .*custom-comma", done.stdout) == ["4"]


def test_mutex_asserts_its_owner(tmp_path):
    source = """#include "transport/native/threads.h"
        static struct mutex lock = MUTEX_INITIALIZER;
        static void *stranger(void *unused) { assert_held(&lock); return unused; }
        int main(void) {
            pthread_t thread;
            mutex_lock(&lock);
            assert_held(&lock);
            return thread_start(&thread, 0, stranger, NULL) || pthread_join(thread, NULL);
        }"""
    command = ["gcc", *LANGUAGE, f"-I{ROOT}", "-pthread", "-xc", "-"]
    subprocess.run(command, input=source, text=True, cwd=tmp_path, check=True)
    done = subprocess.run(["./a.out"], cwd=tmp_path, capture_output=True, text=True, check=False)
    assert done.returncode == -signal.SIGABRT
    assert "stranger" in done.stderr
