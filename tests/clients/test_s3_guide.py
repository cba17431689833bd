"""The examples of the S3 guide, as printed: root makes a bucket and a key, and an ordinary user runs the rest."""

import ast
import os
import re
import shutil
import subprocess
import sys
import textwrap
import urllib.request
from pathlib import Path

import pytest

from harness.users import NOBODY

GUIDE = Path(__file__).resolve().parents[2] / "docs/guide/s3.md"
AS_USER = ["setpriv", f"--reuid={NOBODY}", f"--regid={NOBODY}", "--clear-groups"]
READS_PYTHON = ["--inh-caps=+dac_read_search", "--ambient-caps=+dac_read_search"]  # it may be in root's home


@pytest.fixture
def home(cluster, s3):
    directory = cluster.root / "anna"
    directory.mkdir()
    os.chown(directory, NOBODY, NOBODY)
    yield directory
    shutil.rmtree(directory)
    shutil.rmtree(s3.directory / "data", ignore_errors=True)


def test_examples_run_as_printed(cluster, s3, home):
    text = GUIDE.read_text().replace("127.0.0.1:9000", s3.endpoint.removeprefix("http://"))
    text = text.replace("/mnt/shoal", str(s3.directory)).replace("anna", str(NOBODY))
    libraries, browsers = re.findall(r"```python\n(.*?)```", text, re.DOTALL)
    blocks = re.findall(r"\n\n((?:    .*\n)+)", re.sub(r"```.*?```", "", text, flags=re.DOTALL))
    _start, by_root, first, programs = map(textwrap.dedent, blocks)  # the fixtures have started cluster and gateway
    offline = {"AWS_EC2_METADATA_DISABLED": "true", "HF_HUB_OFFLINE": "1"}

    def run(*command, **env):
        env = {"PATH": "/usr/bin:/bin", "HOME": str(home), **offline, **env}
        done = subprocess.run(command, env=env, cwd=home, capture_output=True, text=True, check=False)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    made = run("sh", "-ec", by_root, PATH=f"{Path(sys.executable).parent}:/usr/bin", SHOAL_STATE=str(cluster.state))
    key, secret = made.split()[-2:]
    first = first.replace("=KEY", f"={key}").replace("=SECRET", f"={secret}")
    run(*AS_USER, "sh", "-ec", first + programs)
    bucket = s3.directory / "data"
    for directory in ("train", "aws", "rclone", "s3cmd"):
        assert (bucket / directory / "0.jsonl").read_text() == '{"text": "hello"}\n'
        assert (bucket / directory / "0.jsonl").stat().st_uid == NOBODY

    exported = dict(word.split("=", 1) for word in first.splitlines()[0].split()[1:])
    *printed, form = run(*AS_USER, *READS_PYTHON, sys.executable, "-c", libraries + browsers, **exported).splitlines()
    assert list(map(ast.literal_eval, printed)) == [
        ["data/train/0.jsonl", "data/train/1.jsonl"],
        {"loss": [0.5, 0.25]},
        b'{"text": "hello"}\n',
        [{"text": "hello"}] * 2,
    ]

    url, fields = form.split(" ", 1)
    parts = [(f'name="{name}"', value) for name, value in ast.literal_eval(fields).items()]
    parts.append(('name="file"; filename="photo.jpg"', "picture"))
    body = "".join(f"--B\r\nContent-Disposition: form-data; {head}\r\n\r\n{value}\r\n" for head, value in parts)
    headers = {"Content-Type": "multipart/form-data; boundary=B", "Origin": "https://app.example.org"}
    with urllib.request.urlopen(urllib.request.Request(url, f"{body}--B--\r\n".encode(), headers)) as answer:
        assert answer.headers["Access-Control-Allow-Origin"] == "https://app.example.org"
    assert (bucket / "inbox/photo.jpg").read_text() == "picture"
