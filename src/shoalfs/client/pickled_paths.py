"""Lets pickles load that name an adapter or a data set by its module of 0.10.0, which was below ``shoalfs.client``."""

from functools import partial
from importlib import import_module
from importlib.machinery import ModuleSpec
from importlib.util import find_spec, spec_from_loader
from types import ModuleType
from typing import Final

_OLD: Final = ("shoalfs.client.adapters.", "shoalfs.client.datasets.")


def _present(name: str) -> str:
    return name.replace(".client.", ".", 1)


class PickledPaths:
    """An entry of ``sys.meta_path``. It makes modules that only pass on the names of the present ones."""

    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        if f"{name}.".startswith(_OLD) and find_spec(_present(name)):
            return spec_from_loader(name, self, is_package=True)  # type: ignore[arg-type]  # it has a loader's methods
        return None

    def create_module(self, spec: ModuleSpec) -> None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        vars(module)["__getattr__"] = partial(getattr, import_module(_present(module.__name__)))
