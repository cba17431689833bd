"""Pickles of 0.10.0 name adapters and data sets by the modules that they had then."""

import pickle  # noqa: TID251  # the test is about users' pickles
from importlib import import_module

import pytest


@pytest.mark.parametrize(("module", "name"), [("datasets.version", "Version"), ("adapters.clients", "missing")])
def test_pickle_of_0_10_0_gives_the_present_object(module, name):
    loaded = pickle.loads(f"cshoalfs.client.{module}\n{name}\n.".encode())  # it is made here
    assert loaded is getattr(import_module(f"shoalfs.{module}"), name)


@pytest.mark.parametrize("module", ["transfer", "datasets.absent"])
def test_other_modules_are_not_invented(module):
    with pytest.raises(ModuleNotFoundError):
        import_module(f"shoalfs.client.{module}")
