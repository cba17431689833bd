"""Keeps the module names of earlier releases importable: pickled clients, datasets and filesystems contain them."""

import sys
from collections.abc import Sequence
from importlib import import_module
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Final

_MOVED: Final = {"shoalfs.fs.api": "shoalfs.client", "shoalfs.fs.adapters": "shoalfs.client.adapters"}


def _present_name(name: str) -> str | None:
    for old, new in _MOVED.items():
        if name == old or name.startswith(f"{old}."):
            return new + name.removeprefix(old)
    return None


class MovedModules:
    """A finder and loader for ``sys.meta_path``. Both names give the same module, so that each class exists once."""

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        present = _present_name(name)
        return None if present is None else ModuleSpec(name, self, origin=present)  # type: ignore[arg-type]

    def create_module(self, spec: ModuleSpec) -> None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        assert module.__spec__ is not None
        assert module.__spec__.origin is not None
        sys.modules[module.__name__] = import_module(module.__spec__.origin)
