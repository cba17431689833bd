"""The options by which commands are given their cluster."""

from typing import Annotated

import typer

from shoalfs.host.connection import CONFIG_ENV

ConfigOption = Annotated[
    str | None, typer.Option("--config", envvar=CONFIG_ENV, metavar="FILE", help="Configuration file (TOML).")
]
MdsOption = Annotated[
    list[str] | None, typer.Option("--mds", metavar="ADDRESS", help="Address of a metadata node; may be repeated.")
]
StateOption = Annotated[
    str | None,
    typer.Option(
        "--state", envvar="SHOAL_STATE", metavar="DIR", help="State directory of a cluster that `shoal up` created."
    ),
]
EndpointOption = Annotated[str | None, typer.Option(metavar="URL", help="Endpoint of the object store.")]
RegionOption = Annotated[str | None, typer.Option(help="Region of an S3 bucket.")]
CredentialsOption = Annotated[
    str | None, typer.Option(metavar="FILE", help="Credentials of the object store, instead of the environment's.")
]
