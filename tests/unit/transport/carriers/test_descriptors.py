"""Passing an open file: to whom it is given, and from whom it is taken."""

import os

import pytest

from shoalfs.transport.carriers import descriptors
from shoalfs.transport.carriers.descriptors import Taker, give


@pytest.fixture
def files(tmp_path):
    for name in ("right", "wrong"):
        (tmp_path / name).write_text(name)
    with open(tmp_path / "right") as right, open(tmp_path / "wrong") as wrong:
        yield right.fileno(), wrong.fileno()


def text_of(descriptor):
    with open(descriptor) as file:
        return file.read()


def test_only_what_comes_with_the_whole_ticket_is_taken(files):
    with Taker() as taker:
        assert give(files[1], taker.ticket[:16] + bytes(16)), "everybody can see the name"
        assert taker.take() is None
        assert give(files[1], taker.ticket[:16] + bytes(16))
        assert give(files[0], taker.ticket)
        assert text_of(taker.take()) == "right"


def test_nothing_is_given_where_nobody_listens(files):
    with Taker() as taker:
        pass
    assert not give(files[0], taker.ticket)


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can become another user")
def test_nothing_is_given_to_another_user(files):
    os.seteuid(4711)
    try:
        taker = descriptors.Taker()
    finally:
        os.seteuid(0)
    with taker:
        assert not give(files[0], taker.ticket)
        assert taker.take() is None
