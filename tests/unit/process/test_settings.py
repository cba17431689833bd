"""A reload takes all marked keys or none, and says what it did."""

import os

import pytest

from shoalfs.process.settings import Settings
from unit.base.test_certificate import Authority


@pytest.fixture
def file(tmp_path):
    path = tmp_path / "shoal.toml"
    path.write_text("[mds]\nscrub_period_ms = 5000\n")
    return path


def test_marked_keys_are_taken_and_the_others_named(file, caplog):
    settings, seen = Settings("mds", str(file), {"mds.node": 2}), []
    file.write_text('[mds]\ntarget_out_ms = 7000\nnode = 3\nreplicas = 2\ndata_dir = "/b"\n[mount]\nsync = true\n')
    with settings.followed_by(seen.append):
        settings.reload()
    assert seen[0].mds.scrub_period_ms == 5000
    assert seen[1] == Settings("mds", None, {"mds.node": 2, "mds.target_out_ms": 7000}).config
    assert "only after a restart: mds.data_dir\n" in caplog.text
    assert "when a cluster is created: mds.replicas\n" in caplog.text


@pytest.mark.parametrize(
    ("text", "why"),
    [
        ("[mds", "not valid TOML"),
        ("a = " + "[" * 5000, "nested more than"),
        ("mds = 3", "mds: expected a table"),
        ('[log]\nlevel = "debug"\n[mds]\nscrub_period_ms = 1', "mds.scrub_period_ms"),
        ("[mds]\nscrub_period = 9000", "did you mean"),
    ],
    ids=["syntax", "nested", "no table", "value", "key"],
)
def test_mistake_keeps_all_old_values(file, caplog, text, why):
    settings = Settings("mds", str(file), {"mds.node": 2})
    old = settings.config
    file.write_text(text)
    settings.reload()
    assert settings.config == old
    assert why in settings.refusal
    assert settings.refusal in caplog.text


def test_missing_file_and_pipe_are_refused(file):
    settings = Settings("mds", str(file))
    for change in (os.unlink, os.mkfifo):
        change(file)
        settings.reload()
        assert "missing, or not a regular file" in settings.refusal


def test_key_of_another_certificate_is_refused(tmp_path):
    ours, other = (Authority().issue(tmp_path, name, []) for name in ("ours", "other"))
    settings = Settings("mount", None, {"tls.ca": ours.ca, "tls.cert": ours.cert, "tls.key": ours.key})
    os.replace(other.key, ours.key)
    settings.reload()
    assert "wrong TLS files" in settings.refusal
