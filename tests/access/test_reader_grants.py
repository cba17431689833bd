"""A client that becomes restricted gets nothing more from the native readers, also on a connection that it has."""

from contextlib import suppress

import pytest

from harness.daemons.certified import Certified
from shoalfs.base.errors import Declined, NotAllowed, PeerUnreachable
from shoalfs.base.ids import ROOT_INODE
from shoalfs.mds.messages.readers import READER_LOOKUP, ReaderLookup


async def test_a_grant_and_enforcement_end_the_reads_of_the_clients_that_they_restrict():
    async def refuses(network, error):
        """Only the native readers decline an invalid name."""
        request = ReaderLookup(0, ROOT_INODE, b"", False)
        with pytest.raises(error):
            with suppress(PeerUnreachable):
                await network.for_reads.call(cluster.node, READER_LOOKUP, request)
            await network.for_reads.drop(cluster.node)
            await network.for_reads.call(cluster.node, READER_LOOKUP, request)

    with Certified() as cluster:
        name = cluster.machine()
        async with cluster.network(name) as one, cluster.network(cluster.machine()) as other:
            await refuses(one, Declined)
            await refuses(other, Declined)
            cluster.allow(name, "/", "--read-only")
            await refuses(one, NotAllowed)
            await refuses(other, Declined)
            cluster.run("client", "enforce")
            await refuses(other, NotAllowed)
