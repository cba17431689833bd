"""The objects that `shoal csi manifest` prints, and the examples, by the schemas of the Kubernetes API."""

import subprocess
import sys
from pathlib import Path

import kubernetes_validate
import pytest
import yaml

from harness.cluster import COMMAND_S, shoal
from harness.commands import run_command

EXAMPLES = sorted((Path(__file__).parents[3] / "docs/kubernetes").glob("*.yaml"))
OTHER = (
    *("--name", "second.example", "--namespace", "123", "--storage-class", "true", "--secret", "null"),
    *("--image", "host:5000/a/b@sha256:0f", "--kubelet-dir", "/data/kubelet", "--root", "/a/b", "--snapshots"),
)


def manifest(*options: str) -> list[dict]:
    done = shoal("csi", "manifest", *options)
    assert (done.returncode, done.stderr) == (0, "")
    return list(yaml.safe_load_all(done.stdout))


def pods(objects: list[dict]) -> dict[str, dict]:
    return {each["metadata"]["name"]: each["spec"] for each in objects if "template" in each.get("spec", {})}


@pytest.mark.long
def test_all_objects_fit_the_schemas():
    assert len(EXAMPLES) == 3
    for each in manifest(*OTHER) + [each for path in EXAMPLES for each in yaml.safe_load_all(path.read_text())]:
        assert kubernetes_validate.validate(each, "1.37", strict=True) == "1.37"


def test_the_schemas_find_a_misspelt_key():
    node = next(each for each in manifest() if each["kind"] == "DaemonSet")
    node["spec"]["template"]["spec"]["containers"][0]["volumeMounts"][0]["mountPropogation"] = "None"
    with pytest.raises(kubernetes_validate.ValidationError):
        kubernetes_validate.validate(node, "1.37", strict=True)


def test_snapshotter_and_its_rights_come_only_on_request():
    assert "snapshot" not in str(manifest())
    objects = manifest("--snapshots")
    assert pods(objects)["controller"]["template"]["spec"]["containers"][-1]["name"] == "snapshotter"
    assert "volumesnapshotcontents/status" in str([each.get("rules") for each in objects])


def test_options_reach_every_place():
    text = yaml.safe_dump_all(manifest(*OTHER))
    for default in ("csi.shoalfs", "/var/lib/kubelet", "localhost/", "shoalfs-controller", "namespace: shoalfs"):
        assert default not in text


def test_only_the_controller_has_the_secret_and_a_token_and_it_is_not_privileged():
    objects = manifest()
    assert "Secret" not in {each["kind"] for each in objects}
    assert "secrets" not in str([each["rules"] for each in objects if "rules" in each])
    for name, spec in pods(objects).items():
        pod = spec["template"]["spec"]
        assert any("secret" in volume for volume in pod["volumes"]) == (name == "controller")
        assert pod.get("automountServiceAccountToken", True) == (name == "controller")
        assert ("'privileged': True" in str(pod)) == (name != "controller")


def test_a_quota_admits_the_priority_classes_of_all_pods():
    objects = manifest()
    (quota,) = (each["spec"] for each in objects if each["kind"] == "ResourceQuota")
    used = {spec["template"]["spec"]["priorityClassName"] for spec in pods(objects).values()}
    assert set(quota["scopeSelector"]["matchExpressions"][0]["values"]) == used


def test_no_example_guesses_the_image_of_the_driver():
    assert not [path for path in EXAMPLES if "localhost/" in path.read_text()]


def test_without_kubectl_uninstall_says_so(tmp_path):
    done = run_command(["csi", "uninstall"], env={"PATH": str(tmp_path)}, timeout_s=COMMAND_S)
    assert (done.returncode, done.stderr.count("\n"), "kubectl: not found" in done.stderr) == (2, 1, True)


def test_nothing_restarts_the_mounter():
    mounter = pods(manifest())["mounter"]
    (container,) = mounter["template"]["spec"]["containers"]
    assert mounter["updateStrategy"] == {"type": "OnDelete"}
    assert "livenessProbe" not in container
    assert "limits" not in container["resources"]


@pytest.mark.parametrize(
    "arguments",
    [
        ("manifest", "--name", "Capital"),
        ("manifest", "--name", "x" * 64),
        ("manifest", "--namespace", "a\nb: c"),
        ("manifest", "--image", 'a" b'),
        ("manifest", "--root", "/"),
        ("manifest", "--root", "/a/../b"),
        ("manifest", "--root", "/" + "x" * 100),
        ("manifest", "--kubelet-dir", "relative"),
        ("serve", "--endpoint", "tcp://127.0.0.1:1"),
        ("serve", "--endpoint", "unix://relative.sock"),
        ("serve", "--endpoint", "unix:///" + "x" * 200),
        ("serve", "--endpoint", "unix:///nowhere/csi.sock", "--node-id", ""),
        ("mounter", "mounter.sock"),
        ("add-nodes", "--name", "a,b"),
        ("uninstall", "--storage-class", "--all"),
    ],
    ids=lambda arguments: " ".join(arguments)[:40],
)
def test_a_wrong_option_is_one_line(arguments):
    done = shoal("csi", *arguments)
    assert (done.returncode, done.stdout, done.stderr.count("\n")) == (2, "", 1), done.stderr
    assert ("is empty" if "" in arguments else "expected") in done.stderr


@pytest.mark.long
@pytest.mark.parametrize(("module", "package"), [("grpc", "grpcio"), ("google", "protobuf")])
def test_without_the_extra_serving_says_what_to_install(module, package):
    program = f"import sys; sys.modules[{module!r}] = None; from shoalfs.__main__ import main; sys.exit(main())"
    command = [sys.executable, "-c", program, "csi", "serve", "--endpoint", "unix:///nowhere/csi.sock"]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 2
    assert done.stderr == f"shoal: csi serve: the Python package {package} is missing: pip install grpcio protobuf\n"
