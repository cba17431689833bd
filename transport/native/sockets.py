"""The native types that move the bytes of all sockets of an event loop (`transport/carriers/poller.h`)."""

from typing import Final, Protocol

from shoalfs.base.buffers import Buffer

NEWS_INPUT: Final = 1  # the socket's wire has more bytes
NEWS_OUTPUT: Final = 2  # its queue could not be sent at once, has moved since then, or has failed
NEWS_END: Final = 4  # no more bytes will come


class Poller(Protocol):
    """Receives and sends for all sockets of an event loop, in rounds.

    None of its methods waits. A large payload gets a thread, while there are fewer than ``threads_max``. Up to
    ``crew_size`` further threads help in rounds with many sockets. Making one raises OSError.
    """

    fd: int  # readable when a round has work
    threads: int  # for large payloads, at present

    def __init__(self, threads_max: int, crew_size: int, /) -> None: ...

    def begin_round(self) -> list[tuple[int, int]]:
        """Receive and decrypt from all sockets. Returns each descriptor that has news, and which."""

    def flush(self) -> None:
        """Encrypt and send the queues of all sockets."""

    def end_round(self) -> None:
        """Includes :meth:`flush`."""

    def watch(self, fd: int, is_watched: bool, /) -> None:
        """Another descriptor, which has NEWS_INPUT while it is readable. Raises OSError."""

    def close(self) -> None: ...


class Socket(Protocol):
    """Feeds ``wire`` from ``fd``, which must stay open until :meth:`close`. ``session`` is None without TLS; ``cipher``
    was received for it already. It begins paused."""

    queued_bytes: int
    answer_bytes: int  # of these
    sent_bytes: int  # since its beginning
    input_failure: str | None  # after NEWS_END; None: the peer has closed
    output_failure: str | None

    def __init__(self, fd: int, poller: Poller, wire: object, session: object, cipher: bytes, /) -> None: ...

    def send(self, frame: list[Buffer], is_alone: bool, is_answer: bool, /) -> None:
        """Queue it for the end of this round or the next. Between rounds, a frame that ``is_alone`` is sent at once."""

    def pause(self, is_paused: bool, /) -> None:
        """Stop receiving, or go on."""

    def close(self) -> None:
        """A short queue is still sent, as far as that needs no waiting."""
