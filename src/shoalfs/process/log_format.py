"""The lines of the log, which goes to stderr: text or JSON, with their priority where the journal reads them."""

import json
import logging
import os
import sys
from datetime import UTC, datetime
from typing import Final

from shoalfs.base.printable import printable
from shoalfs.process import advice

LEVEL_ENV: Final = "SHOAL_LOG_LEVEL"
FORMAT_ENV: Final = "SHOAL_LOG_FORMAT"
_PRIORITIES: Final = {logging.DEBUG: 7, logging.INFO: 6, logging.WARNING: 4}  # of sd-daemon(3); errors have 3


class _Lines(logging.Formatter):
    """Writes each message as one line, also if names of users or other machines in it have line breaks."""

    is_json = False
    to_journal = False

    def format(self, record: logging.LogRecord) -> str:
        message = printable(advice.qualified(record.getMessage()))
        trace = self.formatException(record.exc_info) if record.exc_info else ""
        if self.is_json:
            fields = {
                "time": datetime.fromtimestamp(record.created, UTC).isoformat(timespec="milliseconds"),
                "level": record.levelname.lower(),
                "logger": record.name,
                "pid": record.process,
                "message": message,
            }
            line = json.dumps(fields | ({"traceback": trace} if trace else {}))
        else:
            stamp = "" if self.to_journal else f"{self.formatTime(record)} {record.levelname} "
            line = f"{stamp}{record.name}: {message}" + (f"\n{trace}" if trace else "")
        return f"<{_PRIORITIES.get(record.levelno, 3)}>{line}" if self.to_journal else line


_lines: Final = _Lines()


def begin(level: str) -> None:
    _lines.to_journal = is_journal()
    _lines.is_json = os.environ.get(FORMAT_ENV) == "json"
    to_stderr = logging.StreamHandler(sys.stderr)
    to_stderr.setFormatter(_lines)
    logging.basicConfig(level=level.upper(), handlers=[to_stderr])


def choose(level: str, format_: str) -> None:
    """Use the values of the configuration, unless an option has put others into the environment."""
    logging.getLogger().setLevel((os.environ.get(LEVEL_ENV) or level).upper())
    _lines.is_json = (os.environ.get(FORMAT_ENV) or format_) == "json"


def write_failure(line: str) -> None:
    """Write why the program ends: as it is for people, as a line of the log where a program reads that."""
    if _lines.is_json or _lines.to_journal:
        logging.getLogger("shoal").error("%s", line.removeprefix("shoal: "))
    else:
        print(line, file=sys.stderr)


def is_journal() -> bool:
    """See $JOURNAL_STREAM in systemd.exec(5): children inherit it, also those whose stderr leads elsewhere."""
    try:
        found = os.fstat(2)
    except OSError:
        return False
    return os.environ.get("JOURNAL_STREAM") == f"{found.st_dev}:{found.st_ino}"
