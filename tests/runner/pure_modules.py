"""The kind of import contract that `importlinter.toml` calls "pure"."""

import ast
import re
from pathlib import Path

from importlinter.contracts.forbidden import ForbiddenContract

SOURCE = Path(__file__).resolve().parents[2] / "src"


def says_pure(module: str) -> bool:
    path = SOURCE.joinpath(*module.split("."))
    source = path / "__init__.py" if path.is_dir() else path.with_suffix(".py")
    text = source.read_text()
    return "Pure" in text and bool(re.search(r"\bPure[.:;]", ast.get_docstring(ast.parse(text)) or ""))


class PureModules(ForbiddenContract):
    """Holds for each module whose docstring has the sentence "Pure.", and for all modules of a package that has it."""

    def __init__(self, name, session_options, contract_options):
        found = [
            ".".join(path.relative_to(SOURCE).with_suffix("").parts).removesuffix(".__init__")
            for folder in (SOURCE / "shoalfs").glob("*/")
            for path in folder.rglob("*.py")
        ]
        pure = {module for module in found if says_pure(module)}
        outermost = [module for module in pure if not any(module.startswith(f"{other}.") for other in pure)]
        assert "shoalfs.mds.ops" in outermost, "the contract would hold for nothing"
        super().__init__(name, session_options, {**contract_options, "source_modules": outermost})
