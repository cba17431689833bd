"""The build of the native extensions."""

from shoalfs.transport.native.compile import PAYLOADS


def test_compiler_and_flags_come_from_the_environment(tmp_path, monkeypatch):
    compiler = tmp_path / "cc"
    compiler.write_text('all=$(printf "%s\\n" "$@"); until [ "$1" = -o ]; do shift; done; echo "$all" >"$2"')
    monkeypatch.setenv("CC", f"sh {compiler}")
    monkeypatch.setenv("CFLAGS", "-O1 '-I/my headers'")
    monkeypatch.setenv("LDFLAGS", "-L/opt/lib")
    arguments = PAYLOADS.compile(tmp_path).read_text().splitlines()
    assert {"-I/my headers", "-L/opt/lib"} <= set(arguments)
    assert arguments.index("-O1") > arguments.index("-O2")
