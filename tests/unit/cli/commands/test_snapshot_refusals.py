"""What `shoal snapshot` says to a user who has no operator's keys."""

from unittest.mock import patch

import pytest

from shoalfs.base.errors import NotAllowed, UserError
from shoalfs.cli.commands.snapshots import operating
from shoalfs.host.connection import Reach
from shoalfs.mds.client.snapshots import SnapshotClient


@pytest.mark.parametrize(
    ("error", "is_refusal"),
    [(UserError("tcp:a needs TLS"), True), (NotAllowed("no role"), True), (operating.Refusal("other"), False)],
)
def test_refused_connection_says_that_it_is_for_operators(error: Exception, is_refusal: bool):
    with patch.object(operating, "call", side_effect=error), pytest.raises(UserError, match=str(error)) as raised:
        operating.ask(Reach(()), "snapshot list", SnapshotClient.all)
    assert ("for operators" in str(raised.value)) == is_refusal
