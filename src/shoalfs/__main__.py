"""The command ``shoal``: its own options, and errors as lines. `cli/table.py` has the commands.

This is the one place where an error becomes an exit code: 0 ok, 1 failed, 2 usage. What is expected (UserError,
ShoalError, StorageFailed, OSError, a wrong option) is one line on stderr, "shoal: what: where: what to do next".
Anything else is a bug and keeps its traceback.
"""

import atexit
import gc
import io
import os
import sys
from collections.abc import Sequence
from typing import Annotated, Final

import typer

from shoalfs.base import errors
from shoalfs.base.printable import printable
from shoalfs.cli.table import Sections
from shoalfs.process import advice, interpreter, umask
from shoalfs.process.daemon import Readiness, set_up_logging
from shoalfs.process.log_format import FORMAT_ENV, LEVEL_ENV, write_failure
from shoalfs.version import __version__

_DEBUG: Final = "SHOAL_DEBUG"
_LEVELS: Final = ("debug", "info", "warning", "error")
_SERVERS: Final = ("mds", "chunkserver", "mount", "s3", "csi")  # these log at level info by default
_INTERRUPTED: Final = 130  # 128 + SIGINT, as shells have it

_NEXT: Final[dict[type[errors.ShoalError], str]] = {
    errors.PeerUnreachable: "`shoal raft status` shows which metadata nodes answer: start the others",
    errors.DeadlineExceeded: "check the metadata nodes with `shoal raft status`, then try again",
    errors.WrongCluster: "check the address, and cluster.id in the configuration",
    errors.Overloaded: "try again later",
}
"""Remedies for errors whose message has none."""

_EXTRAS: Final = {"awscrt": "s3", "multipart": "s3", "obstore": "objects", "grpc": "csi", "google": "csi"}
"""The modules that only an extra installs, with its name."""

app = typer.Typer(
    name="shoal",
    cls=Sections,
    context_settings={"help_option_names": ["-h", "--help"]},
    rich_markup_mode=None,
    pretty_exceptions_enable=False,
)


def _print_version(wanted: bool) -> None:
    if wanted:
        print(f"shoalfs {__version__}")
        raise typer.Exit


@app.callback(invoke_without_command=True)
def root(
    context: typer.Context,
    debug: Annotated[
        bool, typer.Option("--debug", envvar=_DEBUG, help="Log everything, and show tracebacks of errors.")
    ] = False,
    log_level: Annotated[
        str | None, typer.Option(envvar=LEVEL_ENV, help="Log level: debug, info, warning or error.")
    ] = None,
    log_format: Annotated[str | None, typer.Option(envvar=FORMAT_ENV, help="Log format: text or json.")] = None,
    version: Annotated[
        bool, typer.Option("--version", callback=_print_version, is_eager=True, help="Print the version.")
    ] = False,
) -> None:
    """A POSIX parallel filesystem for machine-learning clusters. Start with: shoal up MNT"""
    if log_level is not None and log_level not in _LEVELS:
        raise typer.BadParameter(f"expected one of {', '.join(_LEVELS)}", param_hint="--log-level")
    if log_format not in (None, "text", "json"):
        raise typer.BadParameter("expected text or json", param_hint="--log-format")
    # The environment hands them on to the processes that a command starts.
    if debug:
        os.environ[_DEBUG] = "1"
        log_level = "debug"
    if log_level is not None:
        os.environ[LEVEL_ENV] = log_level
    if log_format is not None:
        os.environ[FORMAT_ENV] = log_format
    if not gc.isenabled():  # by main(), until the command's modules were imported
        gc.freeze()
        gc.enable()
    umask.keep_private()
    context.call_on_close(umask.restore)
    set_up_logging(log_level or ("info" if context.invoked_subcommand in _SERVERS else "warning"))
    if context.invoked_subcommand is None:
        print(context.get_help())
        raise typer.Exit(2)


@advice.about("")
def main(arguments: Sequence[str] | None = None) -> int:
    """Run one command; returns its exit code."""
    if not __debug__:
        print("shoal: assertions are switched off: python -O: start without -O", file=sys.stderr)
        return 2
    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(errors="backslashreplace")  # as stderr: a name that the terminal's encoding lacks
    if arguments is None:  # the process is this command: do not search all modules for garbage, at its start or end
        gc.disable()
        atexit.register(gc.freeze)
    interpreter.keep_own_python()
    readiness = Readiness.from_environment()
    try:
        returned = app(
            args=list(arguments) if arguments is not None else None,
            prog_name="shoal",
            standalone_mode=False,
            obj=readiness,
        )
        sys.stdout.flush()
    except typer.Abort, KeyboardInterrupt:
        returned = _INTERRUPTED
    except BrokenPipeError:  # the reader of our output went away; nothing may be flushed into it at the end
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        return 1
    except (Exception, BaseExceptionGroup) as error:
        answers = [_answer(leaf) for leaf in errors.leaves(error)]
        expected = [(code, printable(advice.qualified(line))) for code, line in filter(None, answers)]
        if len(expected) < len(answers) or _DEBUG in os.environ:
            raise
        for line in dict.fromkeys(line for _, line in expected):
            write_failure(line)
        readiness.failed(expected[0][1])
        return expected[0][0]
    if returned == _INTERRUPTED:
        print("shoal: interrupted", file=sys.stderr)
    return returned if isinstance(returned, int) else 0


def mount_shoal() -> int:
    """The command ``mount.shoal``, which mount(8) runs."""
    from shoalfs.cli import mount_helper

    return mount_helper.mount(sys.argv[1:], main)


def umount_shoal() -> int:
    """The command ``umount.fuse.shoalfs``, which umount(8) runs."""
    from shoalfs.cli import umount_helper

    return umount_helper.umount(sys.argv[1:])


def _answer(error: BaseException) -> tuple[int, str] | None:
    """Exit code and line for an error that was to be expected; None for a bug."""
    if isinstance(error, KeyboardInterrupt):  # trio raises it in a group
        return _INTERRUPTED, "shoal: interrupted"
    if isinstance(error, errors.UserError):
        return error.exit_code, f"shoal: {error}"
    if isinstance(error, errors.StorageFailed):
        return 1, f"shoal: {error}"
    if isinstance(error, errors.ShoalError):
        remedy = _NEXT.get(type(error))
        return 1, f"shoal: {error}: {remedy}" if remedy else f"shoal: {error}"
    if isinstance(error, ModuleNotFoundError) and (extra := _EXTRAS.get((error.name or "").partition(".")[0])):
        return 2, f"shoal: the Python module {error.name} is missing: pip install 'shoalfs[{extra}]'"
    if isinstance(error, OSError):
        where = f": {os.fsdecode(error.filename)}" if error.filename is not None else ""
        return 1, f"shoal: {error.strerror or error}{where}"
    if isinstance(error, typer.TyperException) and hasattr(error, "format_message"):
        context = getattr(error, "ctx", None)
        where = context.command_path if context is not None else "shoal"
        message = str(error.format_message()).rstrip(".")
        return 2, f"shoal: {message[:1].lower()}{message[1:]}: {where}: see {where} --help"
    return None


if __name__ == "__main__":
    sys.exit(main())
