"""`./package` builds what is asked for, and shows that it is working."""

import time
from pathlib import Path

import pytest
from release import __main__ as command
from release import pyverbs, steps


@pytest.fixture
def built(tmp_path, monkeypatch):
    """The names of the steps that have run, none of which builds anything."""
    names = []

    def step(name):
        def run(*arguments) -> Path:
            names.append(name)
            (made := tmp_path / "dist" / name).touch()
            return made

        return run

    monkeypatch.setattr(command, "ROOT", tmp_path)
    monkeypatch.setattr(command, "_OF_TREE", {name: step(name) for name in command._OF_TREE})
    monkeypatch.setattr(command, "Toolchain", lambda processor: None)
    for module in (command.tree, command.wheels, command.product):
        monkeypatch.setattr(module, "build", step(module.__name__.removeprefix("release.")))
    monkeypatch.setattr("shutil.which", lambda name: None)
    monkeypatch.setattr("os.umask", lambda mask: 0)
    return names


@pytest.mark.parametrize(
    ("words", "expected"),
    [("deb", ["tree", "deb"]), ("image aarch64 deb", ["tree", "deb", "image"]), ("wheels", ["wheels"] * 2)],
)
def test_only_the_named_formats_are_built(built, words, expected):
    assert (command.main(words.split()), built) == (0, expected)


def test_missing_rpm_is_reported_before_the_build(built):
    with pytest.raises(steps.Failed, match="apt install rpm"):
        command.main([])
    assert not built


def test_long_step_is_shown_while_it_runs(monkeypatch, capsys):
    monkeypatch.setattr(steps, "SHOWN_S", 0.001)
    text = ""
    with steps.shown("verbs"):
        while "verbs: running for" not in (text := text + capsys.readouterr().out):
            time.sleep(0.001)
    assert text.startswith("verbs: started\n")
    assert "verbs: done in" in capsys.readouterr().out


def test_pyverbs_is_not_built_from_the_source_of_another_release(tmp_path, monkeypatch):
    monkeypatch.setattr("shutil.which", lambda name: name)
    monkeypatch.setattr(pyverbs, "run", lambda *command: "1.14.44.0\n")
    with pytest.raises(steps.Failed, match="not the source of rdma-core"):
        pyverbs.install(tmp_path, tmp_path / "site")
    (tmp_path / "CMakeLists.txt").write_text('set(PACKAGE_VERSION "59.0")\n')
    with pytest.raises(steps.Failed, match=r"this is release 59\.0, but libibverbs is of 44\.0"):
        pyverbs.install(tmp_path, tmp_path / "site")
