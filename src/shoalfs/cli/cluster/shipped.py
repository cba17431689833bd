"""The files in templates/, which other programs read: systemd, Prometheus, Grafana."""

from pathlib import Path
from typing import Final

from shoalfs.base.errors import UserError
from shoalfs.process.interpreter import service_command

_FOLDER: Final = Path(__file__).with_name("templates")
_CONFIG: Final = "/etc/shoalfs/shoal.toml"
_TABLE: Final = "/etc/shoalfs/shoal/filesystems"


def names() -> list[str]:
    return sorted(path.name for path in _FOLDER.iterdir())


def text(name: str, python: str = "", config: str = _CONFIG) -> str:
    """A unit runs the shoalfs of the interpreter ``python``, by default the installed one, with the file ``config``.

    Raises UserError for an unknown name.
    """
    if name not in names():
        raise UserError(f"template: {name}: no such template: choose one of {', '.join(names())}")
    program, *words = service_command(python)
    command = " ".join([f'"{program.replace("%", "%%")}"', *words])  # "%" begins a specifier of systemd
    text = (_FOLDER / name).read_text().replace(_CONFIG, config)
    text = text.replace(_TABLE, f"{config.removesuffix('.toml')}/filesystems")
    return text.replace("@SHOAL@", command)
