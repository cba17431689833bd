"""`shoal s3`: the S3 gateway, its access keys, and anonymous access to buckets."""

import enum
import os
from functools import partial
from typing import TYPE_CHECKING, Annotated, Any, Final

import typer

from shoalfs.base.errors import UserError
from shoalfs.cli.options import ClusterOptions, period_s
from shoalfs.cli.output import Format, OutputOption, print_json, print_rows, print_table
from shoalfs.host import typed_paths
from shoalfs.host.connection import ClusterChoice
from shoalfs.host.state_dir import StateDir
from shoalfs.process import daemon
from shoalfs.process.progress import say

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from shoalfs.client.client import AsyncClient
    from shoalfs.s3.keys import AccessKey

LISTEN: Final = "127.0.0.1:9000"
_COLUMNS: Final = {
    "access_key_id": "access key",
    "user": "user",
    "bucket": "bucket",
    "read_only": "read only",
    "created": "created",
    "expires": "expires",
}

app = typer.Typer(help="Run the S3 gateway, and manage its access keys and buckets.", rich_markup_mode=None)
key_app = typer.Typer(help="Manage the access keys of the S3 gateway.", rich_markup_mode=None)
bucket_app = typer.Typer(help="Manage the buckets of the S3 gateway.", rich_markup_mode=None)
app.add_typer(key_app, name="key")
app.add_typer(bucket_app, name="bucket")

_SERVED: Final = f"Directory to serve, {typed_paths.HELP}. Each subdirectory is a bucket."
DirectoryArgument = Annotated[str, typer.Argument(metavar="DIR", help=_SERVED)]
DirectoryOption = Annotated[str, typer.Option("--dir", metavar="DIR", help="The directory that the gateway serves.")]
SecretOption = Annotated[
    str | None,
    typer.Option(
        "--secret-file",
        metavar="FILE",
        help="File with the master key from which the secrets of access keys are derived. All gateways need the "
        "same file. It is created if it does not exist; default: in the state directory.",
    ),
]


class Switch(enum.StrEnum):
    ON = "on"
    OFF = "off"


@app.command()
def serve(
    context: typer.Context,
    cluster: ClusterOptions,
    directory: DirectoryArgument = "/",
    listen: Annotated[str, typer.Option(metavar="HOST:PORT", help="Address to listen on.")] = LISTEN,
    domain: Annotated[
        list[str] | None,
        typer.Option(
            metavar="NAME", help="Also accept BUCKET.NAME as the host name (virtual-hosted style); may be repeated."
        ),
    ] = None,
    tls_cert: Annotated[
        str | None, typer.Option(metavar="FILE", help="Certificate with its chain (PEM): serve HTTPS.")
    ] = None,
    tls_key: Annotated[str | None, typer.Option(metavar="FILE", help="Private key of the certificate (PEM).")] = None,
    secret_file: SecretOption = None,
) -> None:
    """Serve the subdirectories of DIR as S3 buckets, until interrupted."""
    if (tls_cert is None) is not (tls_key is None):
        raise UserError("--tls-cert and --tls-key must be given together")
    from shoalfs.mds.client.machine_upkeep import with_upkeep
    from shoalfs.s3 import served, service
    from shoalfs.s3.http.tls import ServerCertificate

    service.parse_listen(listen)
    certificate = None if tls_cert is None or tls_key is None else ServerCertificate(tls_cert, tls_key)
    place = served.find(directory, cluster)
    run = partial(service.run, place, listen, _master_key(secret_file, cluster.state), tuple(domain or ()), certificate)
    daemon.run(with_upkeep(run, place.machine()), context.obj)


@key_app.command()
def create(
    cluster: ClusterOptions,
    user: Annotated[str, typer.Option(metavar="NAME", help="The key has the rights of this user: a name or a number.")],
    bucket: Annotated[str, typer.Option(metavar="NAME", help="Restrict the key to this bucket.")] = "",
    read_only: Annotated[bool, typer.Option("--read-only", help="Restrict the key to reading.")] = False,
    life: Annotated[
        str | None, typer.Option(metavar="TIME", help="The key expires after this time, such as 12h; default: never.")
    ] = None,
    directory: DirectoryOption = "/",
    secret_file: SecretOption = None,
    output: OutputOption = Format.TABLE,
) -> None:
    """Create an access key and print its secret. The key is valid at once."""
    from shoalfs.s3 import accounts, addressing, keys

    life_s = 0 if life is None else period_s("--life", life)
    if life_s > keys.LIFE_S_MAX:
        raise UserError(f"--life {life}: at most {keys.LIFE_S_MAX // 86_400} days: leave it out for a lasting key")
    if bucket and not addressing.is_bucket_name(bucket):
        raise UserError(f"--bucket {bucket}: not a valid bucket name: expected letters, digits, dots, hyphens and _")
    try:
        accounts.look_up(user)
    except KeyError as error:
        raise UserError(
            f"--user {user}: there is no such user on this machine: name another, or give a number"
        ) from error
    master = _master_key(secret_file, cluster.state)
    key = _call(
        lambda files: keys.AccessKeys(files).create(user, bucket, read_only=read_only, life_s=life_s),
        directory,
        cluster,
    )
    secret = keys.secret(master, key.id)
    if output is Format.JSON:
        print_json(as_json(key, secret))
    else:
        print_table(("access key", "secret"), [(key.id, secret)])
        if key.expires:
            say(f"it expires at {key.expires.isoformat()}")


@key_app.command("list")
def list_(cluster: ClusterOptions, directory: DirectoryOption = "/", output: OutputOption = Format.TABLE) -> None:
    """List the access keys, without their secrets. Gateways remove a key a day after it has expired."""
    from shoalfs.s3 import keys

    found = _call(lambda files: keys.AccessKeys(files).list(), directory, cluster)
    print_rows(output, [as_json(key) for key in found], _COLUMNS)


@key_app.command()
def revoke(
    cluster: ClusterOptions,
    key_id: Annotated[str, typer.Argument(metavar="KEY", help="Access key id, from `shoal s3 key list`.")],
    directory: DirectoryOption = "/",
) -> None:
    """Revoke an access key, at once and on all gateways."""
    from shoalfs.s3 import keys

    _call(lambda files: keys.AccessKeys(files).revoke(key_id), directory, cluster)
    say(f"{key_id} is revoked")


@bucket_app.command("allow-anonymous-read")
def allow_anonymous_read(
    cluster: ClusterOptions,
    bucket: Annotated[str, typer.Argument(metavar="BUCKET", help="Name of the bucket.")],
    switch: Annotated[Switch, typer.Argument(metavar="on|off", help="Allow or forbid anonymous reading.")],
    directory: DirectoryOption = "/",
) -> None:
    """Let clients without a key read and list, in one bucket, the files that every user may read."""
    from shoalfs.s3 import addressing, keys

    if not addressing.is_bucket_name(bucket):
        raise UserError(f"{bucket}: not a valid bucket name")
    _call(partial(keys.allow_anonymous, bucket=bucket, allow=switch is Switch.ON), directory, cluster)
    say(f"{bucket}: reading without a key is {switch}")


def _call[T](work: Callable[[AsyncClient], Awaitable[T]], directory: str, cluster: ClusterChoice) -> T:
    """Run ``work`` with a client whose root is the served directory."""
    import trio

    from shoalfs.s3 import served

    async def connected() -> T:
        async with served.find(directory, cluster).connect() as files:
            return await work(files)

    return trio.run(connected)


def _master_key(path: str | None, state: str | None) -> bytes:
    from shoalfs.s3.keys import master_key

    if path is None:
        path = StateDir(state).at("conf", "s3.key")
        os.makedirs(os.path.dirname(path), mode=0o700, exist_ok=True)
    return master_key(path)


def as_json(key: AccessKey, secret: str = "") -> dict[str, Any]:
    """An access key, as JSON. Keys are only ever added."""
    return {
        "access_key_id": key.id,
        **({"secret_access_key": secret} if secret else {}),
        "user": key.user,
        "bucket": key.bucket,
        "read_only": key.read_only,
        "created": key.created,
        "expires": key.expires and key.expires.isoformat(),
    }
