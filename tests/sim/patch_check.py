"""Finds out, without running a history, whether the patch of a planted bug still fits the code that it replaces."""

import dis
import inspect
import pkgutil
import re
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack
from functools import cache
from itertools import pairwise
from pathlib import Path
from types import CodeType
from typing import Any
from unittest import mock

import shoalfs


class CheckedPatch(ExitStack):
    """Takes the place of a MonkeyPatch or an ExitStack. A patch that does not fit raises an error."""

    count = 0

    def setattr(self, *arguments: Any, raising: bool = True) -> None:
        if len(arguments) == 2:
            path, _, name = arguments[0].rpartition(".")
            arguments = pkgutil.resolve_name(path), name, arguments[1]
        self.enter_context(mock.patch.object(*arguments, create=not raising))

    def enter_context(self, patcher: Any) -> Any:
        self.count += 1
        if not isinstance(patcher, mock.patch.dict):
            _check(patcher.getter(), patcher.attribute, patcher.new)
        return super().enter_context(patcher)


def _check(owner: Any, name: str, new: Any) -> None:
    old, where = getattr(owner, name, None), f"{getattr(owner, '__name__', owner)}.{name}"
    if inspect.isclass(owner):
        assert old is not None or name in _words_of(owner), f"{where} is gone"
    if inspect.getmodule(owner).__name__.startswith("shoalfs.") and not name.startswith("__"):
        assert _product_words()[name] > 1, f"nothing uses {where}"
    if not (inspect.isfunction(old) and inspect.isfunction(new)):
        return
    is_async = inspect.iscoroutinefunction
    may_be_awaited = is_async(old) or re.search("Awaitable|Coroutine", str(old.__annotations__.get("return")))
    assert may_be_awaited or not is_async(new), f"{where} is not awaited"
    assert is_async(new) or new.__code__.co_names or new.__closure__ or not is_async(old), f"{where} is awaited"
    parameters = inspect.signature(old).parameters.values()
    positional = [one for one in parameters if one.kind <= one.POSITIONAL_OR_KEYWORD]
    keywords = {one.name: one for one in parameters if one.kind == one.KEYWORD_ONLY}
    try:
        bound = inspect.signature(new).bind(*positional, **keywords)
    except TypeError as error:
        raise AssertionError(f"{where} has other parameters: {error}") from None
    assert "real" not in bound.arguments, f"{where} has other parameters: one takes the place of the original"
    for variable, attribute in _attributes(new.__code__):
        if variable == "self" and inspect.isclass(owner):
            assert attribute in _words_of(owner), f"the patch of {where} uses self.{attribute}, which is gone"
        elif attribute.startswith("_"):
            assert attribute in _product_words(), f"the patch of {where} uses {attribute}, which is gone"


def check_attributes(function: Any) -> None:
    """The product still has the attributes that an action of a failpoint uses."""
    for _, attribute in _attributes(function.__code__):
        assert attribute in _product_words(), f"an action uses {attribute}, which is gone"


def _attributes(code: CodeType) -> Iterator[tuple[object, str]]:
    """Those that the code reads or sets, each with the name before its dot. A patch calls its own "planted"."""
    for before, instruction in pairwise(dis.get_instructions(code)):
        if instruction.opname in ("LOAD_ATTR", "LOAD_METHOD", "STORE_ATTR") and "planted" not in instruction.argval:
            yield before.argval, instruction.argval
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _attributes(constant)


@cache
def _words_of(kind: type) -> set[str]:
    """The attributes of a class and its instances."""
    files = {getattr(inspect.getmodule(base), "__file__", "") for base in kind.__mro__}
    sources = "".join(Path(file).read_text() for file in files if file.endswith(".py"))
    return {*dir(kind), *inspect.get_annotations(kind), *re.findall(r"self\.(\w+)", sources)}


@cache
def _product_words() -> Counter[str]:
    folders = [folder for folder in Path(shoalfs.__file__).parent.iterdir() if folder.is_dir()]
    return Counter(re.findall(r"\w+", "".join(file.read_text() for one in folders for file in one.rglob("*.py"))))
