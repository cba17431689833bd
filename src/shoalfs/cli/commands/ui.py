"""`shoal ui`: serves the web page of a cluster."""

from functools import partial
from typing import Annotated

import typer

from shoalfs.base.errors import UserError
from shoalfs.cli.options import ClusterOptions
from shoalfs.cli.ui import server
from shoalfs.cli.ui.watch import Named
from shoalfs.mds.client.machine_upkeep import with_upkeep
from shoalfs.process import daemon
from shoalfs.process.config import HostPort
from shoalfs.s3.http.tls import ServerCertificate


def ui(
    context: typer.Context,
    cluster: ClusterOptions,
    listen: Annotated[
        str,
        typer.Option(metavar="HOST:PORT", help="Address to listen on; port 0: a free one. All but loopback need TLS."),
    ] = "127.0.0.1:0",
    host: Annotated[
        list[str] | None,
        typer.Option(metavar="NAME", help="Another name or address by which browsers reach it; may be repeated."),
    ] = None,
    tls_cert: Annotated[
        str | None, typer.Option(metavar="FILE", help="Certificate with its chain (PEM): serve HTTPS.")
    ] = None,
    tls_key: Annotated[str | None, typer.Option(metavar="FILE", help="Private key of the certificate (PEM).")] = None,
    address_file: Annotated[
        str | None,
        typer.Option(metavar="FILE", help="Write the address to FILE instead of printing it, and keep it on restarts."),
    ] = None,
    on_demand: Annotated[
        bool, typer.Option("--on-demand", help="Begin to poll the cluster when the page is first opened.")
    ] = False,
) -> None:
    """Serve a web page with the health, machines, clients and space of the cluster, until interrupted. The page changes
    nothing. Its address is printed, and contains a secret: everyone who has it can see the names of all files."""
    if (tls_cert is None) is not (tls_key is None):
        raise UserError("--tls-cert and --tls-key must be given together")
    try:
        address = HostPort.parse(listen or None)
    except ValueError as error:
        raise UserError(f"--listen: {error}") from error
    certificate = None if tls_cert is None or tls_key is None else ServerCertificate(tls_cert, tls_key)
    reach, options = (
        cluster.first(),
        server.Options(
            address,
            host or (),
            certificate,
            address_file,
            on_demand,
            Named.of(cluster),
            not (cluster.filesystem or cluster.mds),
        ),
    )
    daemon.run(with_upkeep(partial(server.run, reach, options), reach.machine), context.obj)
