"""Collects the parts of `shoal debug bundle`, and packs them.

It is needed when things are broken, so each part may fail alone, commands run as processes with a time limit, and no
part enters a mount. Only what is listed here is packed: no key, no credentials, no environment, no data.
"""

import glob
import http.client
import importlib.metadata
import io
import os
import platform
import re
import stat
import subprocess
import sys
import tarfile
import time
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from functools import partial
from pathlib import Path
from typing import Final

from shoalfs.base.errors import UserError
from shoalfs.base.limits import MIB
from shoalfs.cli.reports import origins
from shoalfs.host import mountinfo
from shoalfs.host.state_dir import StateDir
from shoalfs.process.config import HostPort, load
from shoalfs.process.new_file import new_file
from shoalfs.process.settings import ROLES

LOG_BYTES_MAX: Final = 2 * MIB  # the end of each log
LOGS_MAX: Final = 64  # those that were written last
_METRICS_BYTES_MAX: Final = 16 * MIB
_COMMAND_S: Final = 60.0
_SCRAPE_S: Final = 10.0
_AT_ONCE: Final = 4
_SHOAL: Final = (sys.executable, "-P", "-m", "shoalfs")
_OF_CLUSTER: Final = ("status", "raft status", "session list", "pool list", "scrub status", "gc status", "top")
_JOURNAL: Final = ("journalctl", "--no-pager", "--quiet", "--output=short-iso-precise", "--lines=10000")

Collector = Callable[[], str]
"""Raises one of _FAILURES."""
_FAILURES: Final = (OSError, UnicodeError, UserError, subprocess.SubprocessError, http.client.HTTPException)


_NAMES: Final = r"(?:secret|password|passwd|token|signature|credential|(?:access|account|private|api|sas)[_-]?key)"
# Every repetition in front of a fixed part is bounded, so the time is linear in the length of the text.
_SECRETS: Final = tuple(
    (re.compile(pattern, re.IGNORECASE), kept + "REMOVED")
    for pattern, kept in (
        (r"-----BEGIN [A-Z ]{0,20}PRIVATE KEY-----[\w+/=\s\\]*", ""),
        (r'(://)[^\s"@]{1,1024}(?=@)', r"\1"),  # user and password in an address
        (r'(https?://[^\s"?]{1,2048}\?)[^\s"\\]+', r"\1"),  # its query, as of a signed one
        (r"""(authorization\\?["']?[:=] ?\\?["']?)[^\n"'\\]+""", r"\1"),
        (rf"""({_NAMES}(?:[_-]?(?:key|id))?\\?["']? ?[:=] ?\\?["']?)[^\s"'\\]+""", r"\1"),
    )
)


def redacted(text: str) -> str:
    """Remove secrets that have got into a log or an address by mistake."""
    for pattern, replacement in _SECRETS:
        text = pattern.sub(replacement, text)
    return text


def parts(mds: Sequence[str], config: str | None, state: str | None) -> dict[str, Collector]:
    """Return the functions that collect the parts, by their names in the bundle.

    The arguments are the options that name the cluster.
    """
    directory = StateDir(state)
    with_config = [] if config is None else [f"--config={config}"]
    where = [*(f"--mds={address}" for address in mds), *with_config, f"--state={directory.path}"]
    found: dict[str, Collector] = {
        "machine.txt": _machine,
        "doctor.json": partial(_output, *_SHOAL, "doctor", "-o", "json", *with_config),
        "log/journal.txt": partial(_output, *_JOURNAL, "--unit=shoal-*"),
    }
    for words in map(str.split, _OF_CLUSTER):
        found[f"cluster/{words[0]}.json"] = partial(_output, *_SHOAL, *words, "-o", "json", *where)
    of_up = [] if directory.is_foreign else _files(directory.at("conf"), "*.toml")  # they could be links to any file
    for path in [*of_up, *([] if config is None else [config])]:
        found[f"config/{Path(path).name}"] = partial(_configuration, path)
        with suppress(UserError):  # the part above reports it
            tables = load(path)
            for role in ROLES:
                if address := getattr(tables, role).metrics:
                    found[f"metrics/{role}-{address.port}.txt"] = partial(_metrics, address)
    own = os.path.realpath(directory.for_mounts.at("log"))
    of_servers = os.path.join(os.path.realpath(directory.path), "log") if directory.is_foreign else own
    places = {own, of_servers}
    logs = sorted((path for one in places for path in _files(one, "*.log")), key=lambda path: -os.lstat(path).st_mtime)
    if not logs:  # so that missing.txt shows if they are another user's
        found["log/files.txt"] = partial(_listing, of_servers)
    return found | {f"log/{Path(path).name}": partial(_end_of, path) for path in reversed(logs[:LOGS_MAX])}


def write(file: str, wanted: Mapping[str, Collector]) -> list[str]:
    """Make the bundle, for its owner only. Returns the names of the parts that it lacks. Raises UserError."""
    path, missing = Path(file), dict[str, str]()
    if os.path.lexists(path):
        raise UserError(f"bundle: {path}: exists: name a new file")
    pool = ThreadPoolExecutor(_AT_ONCE)
    try:
        with new_file(path.parent, path.name) as new:
            with tarfile.open(fileobj=new.file, mode="w:gz", compresslevel=6) as archive:
                for name, future in {name: pool.submit(part) for name, part in wanted.items()}.items():
                    try:
                        text = future.result()
                    except _FAILURES as error:
                        missing[name] = str(error)
                    else:
                        _add(archive, name, text)
                _add(archive, "missing.txt", "".join(f"{name}: {why}\n" for name, why in missing.items()))
            new.finish(path)
    except OSError as error:
        raise UserError(f"bundle: {path}: {error.strerror}: name a file in another directory") from error
    finally:
        pool.shutdown(cancel_futures=True)
    return list(missing)


def _add(archive: tarfile.TarFile, name: str, text: str) -> None:
    data = redacted(text).encode(errors="backslashreplace")
    entry = tarfile.TarInfo(f"shoal-debug/{name}")
    entry.size, entry.mtime, entry.mode = len(data), int(time.time()), 0o600
    archive.addfile(entry, io.BytesIO(data))


def _files(directory: str, pattern: str) -> list[str]:
    return sorted(glob.glob(os.path.join(glob.escape(directory), pattern)))


def _listing(directory: str) -> str:
    """A link is not followed, as in :func:`_end_of`."""
    try:
        fd = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
    except FileNotFoundError:  # a server under systemd has no such directory
        return ""
    try:
        return "\n".join(os.listdir(fd))
    finally:
        os.close(fd)


def _output(*command: str) -> str:
    """Return a command's output, also after exit code 1, which `shoal status` has for a degraded cluster."""
    done = subprocess.run(
        command, stdin=subprocess.DEVNULL, capture_output=True, errors="replace", timeout=_COMMAND_S, check=False
    )
    if done.returncode and not done.stdout:
        raise UserError(done.stderr.strip() or f"exit code {done.returncode}")
    return done.stdout


def _machine() -> str:
    lines = [
        time.strftime("%Y-%m-%d %H:%M:%S %z"),
        f"{platform.node()}: {platform.platform()}, Python {platform.python_version()}, uid {os.geteuid()}",
        f"{os.cpu_count()} processors, load {' '.join(f'{load:.2f}' for load in os.getloadavg())}",
        *(f"mounted at {mount.point}: {','.join(mount.mds)}" for mount in mountinfo.mounts() if mount.is_shoal),
        "",
        *sorted({f"{package.name} {package.version}" for package in importlib.metadata.distributions()}),
        "",
        Path("/proc/meminfo").read_text(),
    ]
    return "\n".join(lines)


def _configuration(path: str) -> str:
    """The values and not the file itself, whose comments could contain secrets."""
    return "\n".join(origins.as_toml(origins.describe(path, {}), with_origin=True))


def _metrics(address: HostPort) -> str:
    with closing(http.client.HTTPConnection(address.host, address.port, timeout=_SCRAPE_S)) as connection:
        connection.request("GET", "/metrics")
        text = connection.getresponse().read(_METRICS_BYTES_MAX).decode(errors="replace")
    if "shoal_build_info" not in text:
        raise UserError(f"{address}: the answer has no metrics of shoalfs")
    return text


def _end_of(path: str) -> str:
    """Whole lines. A link is not followed: root may collect the logs of another user."""
    with open(path, "rb", opener=lambda name, flags: os.open(name, flags | os.O_NOFOLLOW | os.O_NONBLOCK)) as file:
        found = os.fstat(file.fileno())
        if not stat.S_ISREG(found.st_mode):
            raise UserError("not a regular file")
        if os.readlink(f"/proc/self/fd/{file.fileno()}") != path:
            raise UserError("its directory is a link")
        start = file.seek(max(0, found.st_size - LOG_BYTES_MAX))
        data = file.read(LOG_BYTES_MAX)
    return (data.partition(b"\n")[2] if start else data).decode(errors="replace")
