"""What a chunkserver refuses to start with."""

import pytest

from shoalfs.base.errors import UserError
from shoalfs.chunkserver.server import ServerOptions, run
from shoalfs.chunkserver.target.target_manager import TargetOptions
from shoalfs.transport.carriers.addresses import Carriers


@pytest.mark.parametrize("listen", ["tcp:0.0.0.0:7410", "tcp:[::]:7410"])
async def test_an_address_that_nobody_can_be_told(tmp_path, listen):
    options = ServerOptions("node", listen, (TargetOptions(str(tmp_path), None),), ("tcp:127.0.0.1:1",))
    with pytest.raises(UserError, match=r"set chunkserver\.advertise"):
        await run(options, Carriers.standard())
