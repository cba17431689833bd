"""Certificates end: they are replaced while processes run, and those that others will not take are named."""

import datetime
import os
import shutil

import pytest
import trio

from harness.in_process.echo_server import ECHO, Number, Place
from shoalfs.base.errors import DeadlineExceeded, NotAllowed, PeerUnreachable, UserError
from shoalfs.transport.carriers.addresses import Carriers
from shoalfs.transport.carriers.tls import TlsPaths, own_certificate_ends
from unit.base.test_certificate import Authority

NOW = datetime.datetime.now(datetime.UTC).replace(microsecond=0)


def days(count):
    return NOW + datetime.timedelta(days=count)


def issue(folder, authority, name="node"):
    folder.mkdir(exist_ok=True)
    return authority.issue(folder, name, [])


def replace(old: TlsPaths, new: TlsPaths, *parts):
    for part in parts:
        shutil.copy(getattr(new, part), f"{getattr(old, part)}.part")
        os.replace(f"{getattr(old, part)}.part", getattr(old, part))


async def test_files_that_change_are_used_by_running_processes(tmp_path, nursery, caplog):
    used = issue(tmp_path / "used", Authority())
    new = issue(tmp_path / "new", Authority())
    place = Place(Carriers.standard(used), "tcp:127.0.0.1:0", nursery)
    server = await place.start()

    async def ask(carriers):
        async with Place(carriers, server.address, nursery).network() as network:
            return (await network.call(server.address, ECHO, Number(1))).body

    assert await ask(place.carriers) == Number(1)
    async with Place(Carriers.standard(new), server.address, nursery).network() as network:
        with pytest.raises((NotAllowed, PeerUnreachable)):
            await network.call(server.address, ECHO, Number(1))
    replace(used, new, "ca", "cert")  # not the key yet
    assert await ask(place.carriers) == Number(1)
    assert "the previous ones stay in use" in caplog.text
    replace(used, new, "key")
    assert await ask(Carriers.standard(new)) == Number(1)
    assert await ask(place.carriers) == Number(1)


async def test_client_without_certificates_is_told_about_tls(tmp_path, nursery):
    server = await Place(Carriers.standard(issue(tmp_path, Authority())), "tcp:127.0.0.1:0", nursery).start()
    async with Place(Carriers.standard(None), server.address, nursery).network() as network:
        with pytest.raises(PeerUnreachable, match="does it need TLS"):
            await network.call(server.address, ECHO, Number(1))
        with pytest.raises((PeerUnreachable, DeadlineExceeded), match="does it need TLS"):  # it rests, and says why
            await network.call(server.address, ECHO, Number(1), timeout_ms=1)


@pytest.mark.parametrize("count", [1, 29, 400, 365 * 60])
def test_end_of_own_certificate_is_known(tmp_path, count):
    assert own_certificate_ends(issue(tmp_path, Authority(days(count)))) == days(count)


def test_certificate_that_has_ended_is_named(tmp_path):
    paths = issue(tmp_path, Authority(days(-2)))
    with pytest.raises(UserError, match=rf"{paths.cert} expired on {days(-2):%Y-%m-%d}: renew it"):
        own_certificate_ends(paths)


def test_certificate_of_another_authority_is_named(tmp_path):
    ours, others = issue(tmp_path / "ours", Authority()), issue(tmp_path / "others", Authority())
    mixed = TlsPaths(others.ca, ours.cert, ours.key)
    with pytest.raises(UserError, match=f"signed by the authority of {others.ca}"):
        own_certificate_ends(mixed)


async def test_dialler_learns_when_the_peers_certificate_ends(tmp_path):
    carriers = Carriers.standard(issue(tmp_path, Authority(days(12))))
    listener = await carriers.listen("tcp:127.0.0.1:0")

    async with trio.open_nursery() as tasks:

        @tasks.start_soon
        async def accept():
            link = await listener.accept()
            await link.handshake()
            link.close()

        link = await carriers.dial(listener.address)
        await link.handshake()
        assert link.info.peer_until == days(12)
        link.close()
    listener.close()
