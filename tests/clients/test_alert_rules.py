"""Each shipped alert fires when it should and not otherwise, by promtool, and the manual says what to do."""

import json
import re
import subprocess
from pathlib import Path

from shoalfs.cli.cluster import shipped

RULES = shipped.text("alerts.yml")
CASES = {  # series -> its values when all is well, and when not; "A+B" begins at A and rises by B each minute
    "ProcessDown": {"up": (1, 0)},
    "NoLeader": {"shoal_raft_is_leader": (1, 0), 'shoal_raft_is_leader other="node"': (0, 0)},
    "MetadataNodeMissing": {"shoal_raft_voters_missing": (0, 1)},
    "FollowerBehind": {"shoal_raft_lag_entries": (50, 20_000)},
    "FrequentElections": {"shoal_raft_term": (70, "1+1")},
    "MetadataNearlyFull": {"shoal_mds_store_used_bytes": (79, 81), "shoal_mds_store_limit_bytes": (100, 100)},
    "MetadataFull": {"shoal_mds_store_full": (0, 1)},
    "BackupFailing": {"shoal_backup_failing": (0, 1)},
    "SnapshotMissed": {"shoal_snapshot_schedules_missed": (0, 1)},
    "OffSiteBackupOverdue": {"shoal_off_site_backups_overdue": (0, 1)},
    "MirrorLate": {'shoal_mirror_late mirror="a",peer="west"': (0, 1), 'shoal_mirror_late mirror="b"': (0, 0)},
    "TargetDown": {'shoal_target_state state="down"': ("_", 1), 'shoal_target_state state="up"': (1, "_")},
    "TargetNearlyFull": {"shoal_target_used_bytes": (84, 86), "shoal_target_capacity_bytes": (100, 100)},
    "PoolNearlyFull": {"shoal_pool_nearly_full": (0, 1)},
    "DataUnreachable": {"shoal_groups_unreadable": (0, 1)},
    "ChunksLost": {"shoal_repair_lost_chunks": (0, 1)},
    "RepairStalled": {"shoal_repair_missing_chunks": (5, 5), "shoal_repair_copied_bytes_total": ("0+9", 9)},
    "DeletionHeld": {"shoal_deletion_held": (0, 1)},
    "ScrubOverdue": {
        'shoal_scrub_finished_timestamp_seconds target="1"': ("0+60", 1),
        "shoal_scrub_period_seconds": (60, 60),
    },
    "DiskFailed": {"shoal_disk_failed": (0, 1)},
    "DiskDamagesData": {'shoal_disk_events_total event="chunks_corrupt"': (3, "0+1")},
    "DiskSlow": {"shoal_disk_call_seconds_sum": ("0+5", "0+20"), "shoal_disk_call_seconds_count": ("0+10", "0+10")},
    "PortTrouble": {'shoal_port_trouble port="10.0.0.1",state="down"': (0, 1)},
    "ConnectionsRefused": {'shoal_rpc_events_total event="connections_refused"': (3, "0+1")},
    "MountCutOff": {"shoal_mount_lease_seconds": (12, 0)},
    "MountErrors": {"shoal_mount_request_errors_total": (3, "0+1")},
    "CertificateEnding": {"shoal_certificate_expiry_timestamp_seconds": (31 * 86_400, 29 * 86_400)},
    "CertificateUnusable": {"shoal_certificate_usable": (1, 0)},
    "ReloadFailed": {"shoal_config_reload_failed": (0, 1)},
}


def case(alert, fires):
    series = []
    for written, values in CASES[alert].items():
        name, _, labels = written.partition(" ")
        series.append({"series": f'{name}{{job="shoalfs",instance="a",{labels}}}', "values": f"{values[fires]}x70"})
    firing = {
        "expr": 'count by (alertname) (ALERTS{alertstate="firing"})',
        "eval_time": "70m",
        "exp_samples": [{"labels": f'{{alertname="Shoal{alert}"}}', "value": 1}] if fires else [],
    }
    return {"interval": "1m", "input_series": series, "promql_expr_test": [firing]}


def test_each_alert_fires_for_its_fault_only(tmp_path):
    (tmp_path / "alerts.yml").write_text(RULES)
    tests = [case(alert, fires) for alert in CASES for fires in (False, True)]
    (tmp_path / "cases.yml").write_text(
        json.dumps({"rule_files": ["alerts.yml"], "evaluation_interval": "5m", "tests": tests})
    )
    subprocess.run(["promtool", "check", "rules", "alerts.yml"], cwd=tmp_path, check=True)
    subprocess.run(["promtool", "test", "rules", "cases.yml"], cwd=tmp_path, check=True)


def test_each_alert_has_a_case_and_a_line_in_the_manual():
    page = (Path(__file__).parents[2] / "docs/operations/troubleshooting.md").read_text()
    assert re.findall(r"alert: Shoal(\w+)", RULES) == re.findall(r"\| Shoal(\w+) \|", page) == list(CASES)
