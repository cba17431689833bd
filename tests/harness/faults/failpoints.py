"""Failpoints: places in the product, each with a name, at which a test can plant a fault in real processes.

A failpoint is the comment ``# failpoint: NAME`` above a statement. So the product pays nothing for it, and it goes
along when its statement is moved or rewritten. Several statements may share a name. A process with a planted fault
compiles their modules with an action in each place; no file changes.

A value or a condition of an action may be a function. Its parameters name variables at the failpoint.
"""

import ast
import inspect
import re
import sys
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from functools import cache
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from pathlib import Path
from types import CodeType, ModuleType

_MARK = re.compile(r" *# failpoint: (\w+)")
_ACTIONS = "_planted_actions"  # a global of each module that has a planted fault


@dataclass(frozen=True, kw_only=True)
class Action:
    when: Callable[..., object] = lambda: True

    def apply(self, statement: ast.stmt, own: str) -> ast.stmt:
        """Return what takes the place of ``statement``. ``own``: an expression for this action in that module."""
        raise NotImplementedError

    def _field(self, name: str, own: str) -> ast.expr:
        value = getattr(self, name)
        arguments = f"({', '.join(inspect.signature(value).parameters)})" if callable(value) else ""
        return ast.parse(f"{own}.{name}{arguments}", mode="eval").body

    def functions(self) -> list[Callable[..., object]]:
        return [*filter(callable, vars(self).values())]


@dataclass(frozen=True)
class Skip(Action):
    """The statement does not run. Of an ``if`` the other branch does, and of a ``with`` the block alone."""

    def apply(self, statement: ast.stmt, own: str) -> ast.stmt:
        when = self._field("when", own)
        if isinstance(statement, ast.If):
            statement.test = ast.IfExp(when, ast.Constant(False), statement.test)
            return statement
        is_block = isinstance(statement, ast.With | ast.AsyncWith)
        return ast.If(when, statement.body if is_block else [ast.Pass()], [statement])


@dataclass(frozen=True)
class Give(Action):
    """The statement assigns, returns or tests another value."""

    value: object

    def apply(self, statement: ast.stmt, own: str) -> ast.stmt:
        if not isinstance(statement, ast.Assign | ast.AnnAssign | ast.Return | ast.If):
            raise LookupError(f"{own} has no value to replace in line {statement.lineno}")
        part = "test" if isinstance(statement, ast.If) else "value"
        setattr(
            statement, part, ast.IfExp(self._field("when", own), self._field("value", own), getattr(statement, part))
        )
        return statement


@dataclass(frozen=True)
class Return(Action):
    """The function returns before the statement."""

    value: object

    def apply(self, statement: ast.stmt, own: str) -> ast.stmt:
        return ast.If(self._field("when", own), [ast.Return(self._field("value", own))], [statement])


def _marks(source: str) -> Iterator[tuple[int, str]]:
    """The failpoints, each with the number of the line below it."""
    for number, line in enumerate(source.splitlines() if "# failpoint:" in source else (), 2):
        if found := _MARK.fullmatch(line):
            yield number, found[1]


@cache
def failpoints_in(package: Path) -> dict[Path, set[str]]:
    """The names, by module."""
    paths = package.rglob("*.py", recurse_symlinks=True)
    return {path: names for path in paths if (names := {name for _, name in _marks(path.read_text())})}


class _Planter(ast.NodeTransformer):
    def __init__(self, places: dict[int, str], actions: Mapping[str, Action]) -> None:
        self.places, self._actions, self._variables = places, actions, set()

    def visit(self, node: ast.AST) -> ast.AST:
        name, outer = self.places.pop(node.lineno, None) if isinstance(node, ast.stmt) else None, self._variables
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            self._variables = outer | _variables_of(node)
        self.generic_visit(node)
        self._variables = outer
        if name is None:
            return node
        action = self._actions[name]
        if gone := {one for function in action.functions() for one in inspect.signature(function).parameters} - outer:
            raise LookupError(f"failpoint {name} has no variable {min(gone)}: update its action")
        return ast.copy_location(action.apply(node, f"{_ACTIONS}[{name!r}]"), node)


def _variables_of(function: ast.AST) -> set[str]:
    nodes = [*ast.walk(function)]
    assigned = {node.id for node in nodes if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store)}
    return assigned | {node.arg for node in nodes if isinstance(node, ast.arg)}


def compiled(path: Path, actions: Mapping[str, Action]) -> CodeType:
    """The module with these actions at its failpoints. Raises LookupError if one does not fit."""
    source = path.read_text()
    planter = _Planter({line: name for line, name in _marks(source) if name in actions}, actions)
    tree = planter.visit(ast.parse(source))
    if planter.places:
        raise LookupError(f"{path}: no statement begins below the failpoints {sorted(planter.places.values())}")
    return compile(ast.fix_missing_locations(tree), path, "exec", dont_inherit=True)


class _Loader(SourceFileLoader):
    """Neither reads nor writes cached bytecode, which is that of the module without the fault."""

    actions: Mapping[str, Action]

    def get_code(self, _name: str) -> CodeType:
        return compiled(Path(self.path), self.actions)

    def exec_module(self, module: ModuleType) -> None:
        setattr(module, _ACTIONS, self.actions)
        super().exec_module(module)


@dataclass(frozen=True)
class _Finder:
    package: str
    actions: Mapping[str, Action]

    def find_spec(self, name: str, path: list[str] | None, _target: object = None) -> ModuleSpec | None:
        spec = PathFinder.find_spec(name, path) if name.startswith(f"{self.package}.") else None
        is_source = spec is not None and isinstance(spec.loader, SourceFileLoader)
        if is_source and any(mark in self.actions for _, mark in _marks(spec.loader.get_source(name))):
            spec.loader = _Loader(name, spec.origin)
            spec.loader.actions = self.actions
        return spec


def activate(package: str, actions: Mapping[str, Action]) -> None:
    """The modules of ``package`` that this process imports from now on get these actions, by failpoint."""
    sys.meta_path.insert(0, _Finder(package, actions))
