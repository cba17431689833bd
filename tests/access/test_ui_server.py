"""Whom `shoal ui` answers, and what that costs the cluster. tests/clients/test_ui_page.py has the browser."""

import http.client
import itertools
import json
import os
import ssl
import stat
import subprocess
import sys
import time
from urllib.parse import urlsplit

import pytest
import trustme

from harness.cluster import shoal
from harness.commands import start_server
from harness.waits import sync, wait_until
from shoalfs.host.connection import call, locate
from shoalfs.host.operator_calls import ask_status


def get(address, path, method="GET", context=None, **headers):
    """``path``: below the address, unless it begins with a slash."""
    url = urlsplit(address)
    kind = (http.client.HTTPSConnection, {"context": context}) if context else (http.client.HTTPConnection, {})
    connection = kind[0](url.netloc, timeout=60, **kind[1])
    try:
        connection.request(method, path if path.startswith("/") else url.path + path, headers=headers)
        response = connection.getresponse()
        return response.status, response.read()
    finally:
        connection.close()


@pytest.mark.essential
def test_page_of_up_answers_only_its_own_address(fresh):
    printed = fresh.run("up", fresh.point, "--state", fresh.state, "--mkdir", "-d")
    address = fresh.page()
    assert f"page: {address}\n" in printed
    secret = urlsplit(address).path
    assert stat.S_IMODE((fresh.state / "run/ui.address").stat().st_mode) == 0o600
    for path in ("/", "/api/state", "/page.js", f"{secret[:-2]}/api/state", f"/x{secret}", "/%00/"):
        status, body = get(address, path)
        assert (status, body.startswith(b"open the whole address")) == (403, True)
    for headers in ({"Host": "other.example"}, {"Host": ""}, {"Origin": "http://127.0.0.1:1"}, {"Origin": "null"}):
        assert get(address, "api/state", **headers)[0] == 403
    assert get(address, "api/state", "POST")[0] == 405
    (pid,) = (record.process.pid for record in fresh.records() if record.kind == "ui")
    assert f'shoal:{pid}"' not in json.dumps(fresh.status()), "it connects when it is opened"
    assert len(json.loads(get(address, "api/state", Host="localhost:8000")[1])["cluster"]["disks"]) == 2
    assert f'shoal:{pid}"' in json.dumps(fresh.status())
    assert get(address, "../site.py")[0] == 404
    for question in ("directory?/%ff%00", "directory?" + "a/" * 5000, "profile?x"):
        status, body = get(address, f"api/{question}")
        assert (status, bool(json.loads(body)["error"])) == (502, True)
    assert json.loads(get(address, "api/directory?/missing")[1]) == {"path": "/missing", "refusal": "does not exist"}
    assert secret not in fresh.logs()
    assert "Traceback" not in fresh.logs()


@pytest.mark.release
def test_outage_before_the_first_look_is_not_dated_back_to_the_start(fresh):
    fresh.up()
    fresh.kill("mds")
    opened_s = time.time()
    state = json.loads(get(fresh.page(), "api/state")[1])
    assert state["trouble"] == f"no leader answers at unix:{fresh.state}/sock/mds-1.sock"
    assert state["answered_s"] >= opened_s


def test_large_directory_has_whole_sums_and_its_subdirectories(fresh):
    fresh.up()
    for number in range(800):
        path = fresh.point / str(number)
        if number == 300:
            path.mkdir()
            path /= "inner"
        path.write_bytes(bytes(5000 if number == 300 else 10))
    sync(fresh.point / "300/inner")
    sync(fresh.point)
    found = json.loads(get(fresh.page(), "api/directory?/")[1])
    assert (found["files"], found["size_bytes"], found["listed"], found["is_complete"]) == (800, 12_990, 500, False)
    assert found["unread_bytes"] == 3_000
    assert found["entries"][0]["entries"][0]["name"] == "inner"
    inner = (fresh.point / "300/inner").stat().st_ino
    for ino, answer in ((inner, {"path": "/300/inner", "key": "300/inner"}), (1 << 50, {"path": None})):
        assert json.loads(get(fresh.page(), f"api/path?{ino}")[1]) == answer


def test_hard_links_count_once_in_the_rows_of_directories(fresh):
    fresh.up()
    for name in ("older", "newer"):
        (fresh.point / name).mkdir()
    (file := fresh.point / "older/a").write_bytes(bytes(5_000))
    for name in ("older/b", "newer/c"):
        os.link(file, fresh.point / name)
    for path in (file, fresh.point / "older", fresh.point / "newer"):
        sync(path)
    found = [json.loads(get(fresh.page(), f"api/directory?/{name}")[1]) for name in ("older", "newer")]
    assert [sum(row["size_bytes"] for row in one["entries"]) for one in found] == [one["size_bytes"] for one in found]
    assert sorted(row["counts_elsewhere"] for one in found for row in one["entries"]) == [False, True, True]


@pytest.mark.release
def test_killed_mount_is_no_load(fresh):
    fresh.up()
    dying, names = fresh.mount("dying"), itertools.count()

    def reads():
        (fresh.point / (name := str(next(names)))).write_bytes(bytes(1 << 20))
        (dying / name).read_bytes()
        return any(one.read_bytes_per_s for one in call(locate(None, None, str(fresh.state)), ask_status).sessions)

    def shown_rate():
        clients = json.loads(get(fresh.page(), "api/state")[1])["cluster"]["clients"]
        return [row["read_bytes_per_s"] for row in clients if row["client"].endswith("dying")]

    wait_until(reads, "the mount reports its reads", 90)
    fresh.kill_mount("dying")
    wait_until(lambda: shown_rate() == [0], "its last rate is gone", 60)


def test_small_files_count_as_written(fresh):
    fresh.up()

    def is_counted():
        (fresh.point / "small").write_bytes(bytes(4000))
        state = json.loads(get(fresh.page(), "api/state")[1])
        clients = state["cluster"]["clients"] if state["cluster"] else []
        return any(state["history"]["written_bytes_per_s"]) and any(c["written_bytes_per_s"] > 4000 for c in clients)

    wait_until(is_counted, "the page shows the writes", 90)


def test_tls_serves_and_the_address_outlasts_a_restart(tmp_path):
    authority, context = trustme.CA(), ssl.create_default_context()
    authority.configure_trust(context)
    authority.issue_cert("127.0.0.1").private_key_and_cert_chain_pem.write_to_path(pem := tmp_path / "pem")
    options = ["--mds", f"unix:{tmp_path}/down", "--tls-cert", pem, "--tls-key", pem, "--address-file", tmp_path / "at"]
    addresses = set()
    for log in (tmp_path / "first", tmp_path / "second"):
        server = start_server([sys.executable, "-m", "shoalfs", "ui", *options], log)
        try:
            wait_until(lambda log=log: "address of the page" in log.read_text(), "it listens")
            addresses.add(address := (tmp_path / "at").read_text().strip())
            assert b"<title>shoalfs" in get(address, "", context=context)[1]
        finally:
            server.terminate()
            assert server.wait(60) == 0
    assert len(addresses) == 1


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can make a network namespace")
def test_other_addresses_than_loopback_need_tls(tmp_path):
    command = ["unshare", "--net", sys.executable, "-m", "shoalfs", "ui", "--mds", f"unix:{tmp_path}/down"]
    done = subprocess.run([*command, "--listen", "0.0.0.0:0"], capture_output=True, text=True, timeout=90)
    assert (done.returncode, "--tls-cert" in done.stderr) == (2, True)


@pytest.mark.parametrize(
    ("options", "why"),
    [
        (["--listen", "8080"], "host:port"),
        (["--tls-key", "key"], "together"),
        (["--address-file", "{}/other"], "something else"),
    ],
)
def test_wrong_use_is_one_line(options, why, tmp_path):
    (tmp_path / "other").write_text("a file of the user")
    done = shoal("ui", "--mds", f"unix:{tmp_path}/down", *(word.format(tmp_path) for word in options))
    assert (done.returncode, done.stderr.count("\n"), why in done.stderr) == (2, 1, True)
