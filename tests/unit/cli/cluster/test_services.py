"""Units that another installation or release has written, without systemd."""

from functools import partial

import pytest

from shoalfs.cli.cluster import services, shipped
from shoalfs.host import mount_helper_link

CONFIG, OLD = "/etc/shoalfs/shoal.toml", "/opt/old/bin/python"
KINDS = (*services.KINDS, services.FOLLOWER)


@pytest.fixture
def commands(tmp_path, monkeypatch):
    """What systemctl is asked, after the old environment has installed its units in ``tmp_path``."""
    asked = []
    monkeypatch.setattr(services, "_UNITS", tmp_path)
    monkeypatch.setattr(services, "_run", lambda *words, **_: asked.append(words[1]))
    monkeypatch.setattr(services, "everybody_reads", bool)
    monkeypatch.setattr(services.joined, "configs", list)
    monkeypatch.setattr(mount_helper_link, "PLACE", str(tmp_path / "mount.shoal"))
    monkeypatch.setattr(mount_helper_link, "helper", lambda: "/opt/new/bin/mount.shoal")
    with monkeypatch.context() as patch:
        patch.setattr(shipped, "text", partial(shipped.text, python=OLD))
        services.Systemd(CONFIG).install(KINDS, ())
    asked.clear()
    return asked


def old_units(directory):
    return sorted(path.name for path in directory.glob("*.service") if OLD in path.read_text())


def test_units_of_another_environment_are_written_again_once(commands, tmp_path, capsys):
    (tmp_path / "mount.shoal").symlink_to("/opt/old/bin/mount.shoal")
    before = {name: (tmp_path / name).read_text() for name in old_units(tmp_path)}
    for _ in range(2):
        services.Systemd(CONFIG).update(KINDS)
    assert (len(before), old_units(tmp_path), commands) == (4, [], ["daemon-reload"])
    assert {name: (tmp_path / f"{name}.bak").read_text() for name in before} == before
    assert "still use /opt/old/bin/mount.shoal" in capsys.readouterr().err
    services.Systemd(CONFIG).uninstall(KINDS)
    assert [path.name for path in tmp_path.iterdir()] == ["mount.shoal"]


def test_unit_of_an_earlier_release_gets_the_settings_of_this_one(commands, tmp_path):
    unit = tmp_path / "shoal-mount@.service"
    unit.write_text(shipped.text(unit.name).replace("OOMPolicy=continue\n", ""))
    services.Systemd(CONFIG).update(())
    assert "OOMPolicy=continue\n" in unit.read_text()


def test_masked_unit_and_that_of_another_cluster_stay(commands, tmp_path):
    (masked := tmp_path / "shoal-mds.service").unlink()
    masked.symlink_to("/dev/null")
    (tmp_path / "shoal-mount@.service").write_text(shipped.text("shoal-mount@.service", OLD, "/etc/shoalfs/b.toml"))
    services.Systemd(CONFIG).update(KINDS)
    assert (masked.is_symlink(), old_units(tmp_path)) == (True, ["shoal-mount@.service"])


def test_environment_that_the_servers_cannot_read_leaves_the_units_and_says_so(commands, tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(services, "everybody_reads", lambda _: False)
    services.Systemd(CONFIG).update(KINDS)
    assert (len(old_units(tmp_path)), commands) == (4, [])
    assert "will not start this installation" in capsys.readouterr().err
