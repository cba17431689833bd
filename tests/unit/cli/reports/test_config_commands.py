"""`shoal config show`, `check` and `template`."""

import json
import re
from pathlib import Path

import pytest

from harness.cluster import shoal
from shoalfs.cli.reports.config_check import mistakes
from shoalfs.process.config import load

EXAMPLE = re.search(
    r"```toml\n(.*?)```", (Path(__file__).parents[4] / "docs/operations/own_pki.md").read_text(), re.DOTALL
)[1]
SERVER = '[chunkserver]\nmds = ["unix:/m"]\n'


@pytest.fixture
def file(tmp_path):
    return tmp_path / "shoal.toml"


@pytest.mark.parametrize(
    "text", ["", EXAMPLE, '[mount]\nsubdir = "ä 🐟 \\" \\n \\u007f"'], ids=["empty", "manual", "odd"]
)
def test_shown_configuration_is_the_same_and_has_no_mistakes(file, text):
    file.write_text(text)
    before = load(str(file))
    shown = shoal("config", "show", "--origin", "--config", file).stdout
    assert re.search(r"^backup_keep = \d+ +# default$", shown, re.MULTILINE)
    file.write_text(shown)
    assert load(str(file)) == before
    assert shoal("config", "check", file).returncode == 0


def test_origin_is_option_then_file_then_default(file):
    file.write_text('[log]\nlevel = "debug"\n[mds]\nnode = 1\nchunk_bytes = "1MiB"')
    done = shoal("--log-level", "error", "config", "show", "--config", file, "-o", "json")
    found = {row["key"]: (row["value"], row["origin"]) for row in json.loads(done.stdout)}
    assert found["log.level"] == ("error", "--log-level or SHOAL_LOG_LEVEL")
    assert found["mds.node"] == (1, str(file))
    assert found["mds.chunk_bytes"] == (1 << 20, str(file))
    assert found["mds.min_ack"] == (0, "default")


@pytest.mark.parametrize(
    ("text", "line"),
    [
        ("[mds", "not valid TOML"),
        ("[mds]\nmetrics = 9740", 'mds.metrics: expected "host:port"'),
        ('[mds]\nmetrics = "tcp:a:1"', 'mds.metrics: expected "host:port"'),
        ('[mds]\nmetrics = "a:70000"', 'mds.metrics: expected "host:port"'),
        ('[mds]\nmetrics = "127.0.0.1:7400"', "mds.listen, mds.metrics: all are"),
        ('[mds]\npeers = {1 = "unix:/a", 2 = "unix:/b"}', "cluster.id"),
        (f'cluster.id = "{"a" * 32}"\nmds.peers = {{1 = "unix:/a", 2 = "unix:/a"}}', "unix:/a appears twice"),
        ('[mount]\nmds = ["tcp:[2001:db8::1]:7400"]', "mount.mds: an address that is not loopback needs TLS"),
        (SERVER, "chunkserver.targets: not set"),
        (SERVER + 'targets = [{path = "/a"}, {path = "/a/"}]', "/a appears twice"),
        ('[[chunkserver.targets]]\npath = "/a"', "chunkserver.mds: not set"),
        (EXAMPLE.replace("10.0.0.1:7410", "0.0.0.0:7410"), "set chunkserver.advertise"),
    ],
    ids=lambda text: text[:30],
)
def test_mistake_is_one_line(file, text, line):
    file.write_text(text)
    (found,) = mistakes(str(file))
    assert line in found


def test_check_names_the_mistake_of_each_table_and_fails(file):
    file.write_text('[mds]\nreplica = 2\n[log]\nformat = "xml"')
    done = shoal("config", "check", file, "-o", "json")
    assert (done.returncode, len(json.loads(done.stdout)["mistakes"])) == (1, 2)


def test_templates_are_listed_and_nothing_else_is_printed():
    assert json.loads(shoal("config", "template", "dashboard.json").stdout)["panels"]
    assert "alerts.yml" in shoal("config", "template").stdout.split()
    done = shoal("config", "template", "../cli.py")
    assert (done.returncode, done.stdout) == (2, "")
    assert "choose one of alerts.yml" in done.stderr
