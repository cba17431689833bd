"""Renews the certificate of a machine that has joined, and its list of the metadata nodes.

A certificate is renewed in the last third of its life, and also after its end. TLS takes the new file for the next
connection. Processes of one machine need no agreement: each replaces whole files with equally good ones.
"""

import logging
import time
from contextlib import suppress
from typing import Final

import trio

from shoalfs.base.errors import PeerUnreachable, ShoalError, UserError
from shoalfs.mds.client import enrolment
from shoalfs.mds.client.heard_members import heard_members
from shoalfs.mds.client.roster import single_error
from shoalfs.mds.messages import CLIENT
from shoalfs.process.machine_files import MachineFiles
from shoalfs.transport.carriers import signing
from shoalfs.transport.carriers.addresses import Carriers
from shoalfs.transport.carriers.tls import TlsPaths
from shoalfs.transport.rpc.client_pool import open_network
from shoalfs.transport.wire.session import Hello

log: Final = logging.getLogger("shoal.mds.renewal")

_FIRST_LOOK_S: Final = 1.0  # a metadata node of this process listens by then
_LOOK_S: Final = 30.0
_LOOK_ALONE_S: Final = 5.0  # with only one known node: if it is lost, no node is left to name the others
_LOOKS_PER_LIFE: Final = 15
_DUE_SHARE: Final = 3


def own_certificate(files: MachineFiles) -> signing.Certificate:
    """Read this machine's certificate. Raises UserError."""
    try:
        return signing.read(files.read(files.cert), files.read(files.ca))
    except ValueError as error:
        raise UserError(f"{files.cert}: {error}: `shoal cluster leave --force`, then join again") from error


async def renew(files: MachineFiles) -> signing.Certificate:
    """Get a new certificate, store it, and return it.

    Raises ShoalError, UserError, OSError; the old certificate stays then.
    """
    await trio.to_thread.run_sync(files.write, files.cert, await enrolment.ask_renewal(files))
    return own_certificate(files)


async def note_nodes(files: MachineFiles) -> tuple[str, ...]:
    """Ask which metadata nodes there are. Raises as :func:`renew`."""
    known = files.read_lines(files.nodes)
    nodes = await enrolment.ask_nodes(known, files.read(files.ca), files.known_hosts())
    if nodes != known:
        await trio.to_thread.run_sync(files.write_nodes, nodes)
    return nodes


async def check_clock(files: MachineFiles) -> None:
    """Check this machine's clock against the cluster's.

    Raises UserError if this machine's clock is off, or another cluster answers; PeerUnreachable.
    """
    await enrolment.ask_about(
        files.read_lines(files.nodes), signing.fingerprint(files.read(files.ca)), files.known_hosts()
    )


async def check_accepted(files: MachineFiles) -> None:
    """Check that the cluster accepts this machine.

    Raises NotAllowed if the first metadata node that answers refuses this machine's certificate; UserError.
    """
    carriers = Carriers.standard(TlsPaths(str(files.ca), str(files.cert), str(files.key)))
    carriers.known = files.known_hosts()
    with single_error():
        async with open_network(carriers, Hello(role=CLIENT, name="doctor")) as network:
            for node in files.read_lines(files.nodes):
                with suppress(PeerUnreachable):
                    await network.hello(node)
                    return


async def run(files: MachineFiles, *, task_status: trio.TaskStatus[None]) -> None:
    """Renew the certificate whenever that is due, until cancelled.

    It has started once the certificate is valid; until then it raises as :func:`renew`.
    """
    if own_certificate(files).ends_s <= time.time():
        await _revive(files)
    task_status.started()
    last_error, pause_s = "", _FIRST_LOOK_S
    while True:
        with trio.move_on_after(pause_s):
            await heard_members().changed.wait()
        try:
            own = own_certificate(files)
            is_alone = len(files.read_lines(files.nodes)) == 1
            pause_s = min(_LOOK_ALONE_S if is_alone else _LOOK_S, own.life_s / _LOOKS_PER_LIFE)
            await _look(files, own)
        except (ShoalError, UserError, OSError) as error:
            if str(error) != last_error:
                log.warning("cannot keep %s up to date, trying again: %s", files.directory, error)
            last_error = str(error)
        else:
            last_error = ""


async def _look(files: MachineFiles, own: signing.Certificate) -> None:
    left_s = own.ends_s - time.time()
    if left_s <= 0:
        await _revive(files)
    nodes, known = files.read_lines(files.nodes), files.known_hosts()
    has_moved = any(known.of(host)[0] != host for host in map(enrolment.host_of, nodes))
    if has_moved or not heard_members().are(nodes):  # asking costs a TLS handshake
        await note_nodes(files)
    if 0 < left_s <= own.life_s / _DUE_SHARE:
        await renew(files)
        log.info("renewed the certificate %s", files.cert)


async def _revive(files: MachineFiles) -> None:
    """Replace a certificate that has expired. Raises ShoalError, UserError, OSError.

    Metadata nodes with such certificates have no quorum that could renew them. So each signs one for itself that is due
    at once; the renewal that follows updates the roster.
    """
    if not files.authority_key.exists():
        await renew(files)
        return
    own = own_certificate(files)
    issued_s = int(time.time()) - (own.life_s - own.life_s // _DUE_SHARE)
    try:
        signed = signing.issue(files.read(files.ca), files.read(files.authority_key), own.holder, issued_s, own.life_s)
    except ValueError as error:
        raise UserError(f"{files.authority_key}: {error}: remove this machine, and join again") from error
    await trio.to_thread.run_sync(files.write, files.cert, signed)
