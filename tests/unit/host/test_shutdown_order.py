"""What systemd is told about a mount."""

import os

import pytest

from shoalfs.cli.cluster import shipped
from shoalfs.host import shutdown_order

POLICY = "OOMPolicy=continue"


def test_unit_keeps_the_holder_when_the_oom_killer_ends_the_server():
    assert POLICY in shipped.text("shoal-mount@.service").splitlines()


@pytest.mark.parametrize(
    ("systemd_run", "has_scope", "has_policy"),
    [("exit 0", True, True), ('case "$*" in *OOMPolicy*) exit 1; esac', True, False), ("exit 1", False, False)],
    ids=["253", "252", "chroot"],
)
def test_scope_has_that_policy_if_systemd_knows_it(tmp_path, monkeypatch, systemd_run, has_scope, has_policy):
    for name, script in {"systemd-run": systemd_run, "systemd-escape": "echo mnt.mount"}.items():
        (tmp_path / name).write_text(f"#!/bin/sh\n{script}\n")
        (tmp_path / name).chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.defpath}")
    monkeypatch.setattr(shutdown_order, "has_systemd", lambda: True)
    words = shutdown_order.scope_for("/mnt")
    assert ("--scope" in words, f"--property={POLICY}" in words) == (has_scope, has_policy)
