"""A metadata node whose garbage is collected after a grace that is shorter than a configuration may say.

``python short_grace_mds.py CONFIG GRACE_MS``. The lower bound in the configuration protects readers with old extent
maps; a test that waits for space to come back has none.
"""

import sys
from functools import partial

from msgspec.structs import replace

from shoalfs.cli.commands.mds import server_options
from shoalfs.mds import server
from shoalfs.process import daemon
from shoalfs.process.config import load
from shoalfs.transport.carriers.addresses import Carriers

if __name__ == "__main__":
    daemon.set_up_logging("info")
    config = load(sys.argv[1])
    chosen = server_options(replace(config, mds=replace(config.mds, garbage_grace_ms=int(sys.argv[2]))))
    daemon.run(partial(server.run, chosen, Carriers.standard()), daemon.Readiness.from_environment())
