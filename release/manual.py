"""The manual page, made from the reference of the commands, and the completion for shells."""

import re
from collections.abc import Iterator
from functools import cache
from pathlib import Path
from typing import Final

from release import inputs, product
from release.steps import ROOT, VERSION, WORK, emptied, run

PAGE: Final = "man/man1/shoal.1"
COMPLETIONS: Final = {
    "bash": "bash-completion/completions/shoal",
    "zsh": "zsh/site-functions/_shoal",
    "fish": "fish/vendor_completions.d/shoal.fish",
}
_HEAD: Final = f""".TH SHOAL 1 "" "shoalfs {VERSION}"
.SH NAME
shoal \\- run, mount and manage a shoalfs cluster
.SH SYNOPSIS
.B shoal
[OPTION...] COMMAND [ARGUMENT...]
.SH DESCRIPTION
shoalfs is a POSIX parallel filesystem for machine-learning clusters. Start with \\fBshoal up MNT\\fR.
"""


@cache
def files() -> Path:
    """As they are below /usr/share."""
    share = emptied(WORK / "share")
    texts = {PAGE: page((ROOT / "docs/reference/commands.md").read_text())}
    for shell, name in COMPLETIONS.items():
        modules = f"{product.python_files()}:{inputs.wheels(inputs.BUILDER)}"
        env = {"PYTHONPATH": modules, "_SHOAL_COMPLETE": f"source_{shell}", "PYTHONDONTWRITEBYTECODE": "1"}
        texts[name] = run(inputs.conda_tools() / "bin/python", "-P", "-m", "shoalfs", env=env)
    for name, text in texts.items():
        (share / name).parent.mkdir(parents=True)
        (share / name).write_text(text)
    return share


def page(markdown: str) -> str:
    """Convert the reference to the macros of man(7). Knows the Markdown that `docs/references.py` writes."""
    _, _, body = markdown.split("\n\n", 2)  # the title, and who has written it
    return _HEAD + "".join(f"{line}\n" for line in _lines(body))


def _lines(markdown: str) -> Iterator[str]:
    for block in re.split(r"\n\n+", markdown.strip()):
        if block.startswith("```"):
            yield from (".PP", ".nf", *map(_escaped, block.splitlines()[1:-1]), ".fi")
        elif block.startswith("#"):
            level, _, title = block.partition(" ")
            yield f".SH {_escaped(title.upper())}" if level == "##" else f".SS {_escaped(title)}"
        elif block.startswith("|"):
            for row in block.splitlines()[2:]:
                term, meaning = (cell.strip().replace("\\|", "|") for cell in re.split(r"(?<!\\)\|", row)[1:3])
                yield from (".TP", _text(term), _text(meaning))
        elif block.startswith("- `"):
            for row in block.splitlines():
                term, _, meaning = row.removeprefix("- ").partition("`: ")
                yield from (".TP", _text(f"{term}`"), _text(meaning))
        else:
            yield from (".PP", *map(_text, block.splitlines()))


def _escaped(line: str) -> str:
    return "\\&" + line.replace("\\", "\\e").replace("-", "\\-")


def _text(line: str) -> str:
    return re.sub(r"(`|\*\*)(.+?)\1", r"\\fB\2\\fR", _escaped(re.sub(r"\[([^\]]+)\]\([^)]+\)", r"\1", line)))
