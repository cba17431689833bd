"""The examples in the docstrings of the Python API, run as they are printed.

Each gets an empty directory of the one cluster, as /mnt/shoal and as the root of its clients, and the modules ``os``
and ``shoalfs``.
"""

import ast
import doctest
import importlib.util
import os
from functools import cache
from pathlib import Path

import fsspec
import pytest

import shoalfs
from shoalfs.client import process_clients, sync_client
from shoalfs.datasets import catalog

ROOT = Path(__file__).resolve().parents[2]
ADAPTERS = ("fsspec", "tensorflow", "torch", "torch_checkpoint", "transformers")
NEED_NONE = {"ChangesLostError", "__version__"}

pytestmark = pytest.mark.filterwarnings("ignore:torch.distributed is", "ignore:TypedStorage")


def docstrings(node, prefix=""):
    """Yield names and docstrings from the source, so that collecting the tests imports no large library."""
    for child in node.body:
        if isinstance(child, ast.ClassDef | ast.FunctionDef | ast.AsyncFunctionDef):
            yield prefix + child.name, ast.get_docstring(child) or ""
            yield from docstrings(child, f"{prefix}{child.name}.")


EXAMPLES = {"shoalfs": shoalfs.__doc__} | {
    name: text
    for folder in ("client", "adapters", "datasets", "history", "mirrors", "transfer")
    for path in sorted((ROOT / "src/shoalfs" / folder).rglob("*.py"))
    if ">>>" in (source := path.read_text())
    for name, text in docstrings(ast.parse(source))
    if ">>>" in text
}


def test_every_public_name_has_an_example():
    public = set(shoalfs.__all__)
    for adapter in ADAPTERS:
        public.update(ast.literal_eval((ROOT / f"src/shoalfs/{adapter}.py").read_text().partition("__all__ = ")[2]))
    assert public - EXAMPLES.keys() == NEED_NONE


@pytest.fixture
def mount(there, monkeypatch):
    """Make the test's directory the root of all clients, also of those that adapters share."""
    monkeypatch.setenv("SHOAL_MOUNT", str(there))
    monkeypatch.setattr(process_clients, "_connected", cache(process_clients._connected.__wrapped__))
    before = set(sync_client._clients)
    forget_filesystems()
    yield there
    forget_filesystems()
    for client in set(sync_client._clients) - before:
        client.close()


def forget_filesystems():
    for protocol in ("shoal", "shoal-dataset"):
        fsspec.get_filesystem_class(protocol).clear_instance_cache()


def create_images(cluster, mount, source):
    for label, sound in (("cat", b"meow"), ("dog", b"woof")):
        (source / "train" / label).mkdir(parents=True)
        (source / "train" / label / "1.jpg").write_bytes(sound)
    cluster.run("dataset", "create", f"/{mount.name}{catalog.HOME}/images:v1", source, "--state", cluster.state)


@pytest.mark.parametrize("name", EXAMPLES)
def test_example_prints_what_it_shows(name, cluster, mount, tmp_path, request):
    text = EXAMPLES[name]
    if "tensorflow import" in text and importlib.util.find_spec("tensorflow") is None:
        pytest.skip("NOT TESTED: tensorflow is not installed")  # test_tf_data.py fails where it has to be
    if "images:v1" in text:
        create_images(cluster, mount, tmp_path)
    if name in ("arrivals", "changes"):
        request.addfinalizer(lambda: cluster.run("change-log", "off", "--state", cluster.state))
        cluster.run("change-log", "on", "--state", cluster.state)
    names = {"os": os, "shoalfs": shoalfs}
    example = doctest.DocTestParser().get_doctest(text.replace("/mnt/shoal", str(mount)), names, name, None, None)
    report = []
    result = doctest.DocTestRunner(verbose=False).run(example, out=report.append)
    assert result.attempted
    assert not result.failed, "".join(report)
