"""Notifies systemd of the state of this process, as sd_notify(3) describes it: datagrams to the socket in
$NOTIFY_SOCKET."""

import logging
import os
import socket
from typing import Final

from shoalfs.base.printable import printable

log: Final = logging.getLogger("shoal.process.service_manager")

_SEND_S: Final = 1.0  # while the manager's queue is full
_VALUE_CHARS_MAX: Final = 900  # systemd drops a message of more than 4,096 bytes


class ServiceManager:
    """Sends notifications to the service manager at ``address``, which is empty if none has started this process.

    The manager ends the process after ``watchdog_s`` without a WATCHDOG message; never if that is 0.
    """

    def __init__(self, address: str = "", watchdog_s: float = 0.0) -> None:
        self._address = address
        self._is_failing = False
        self.watchdog_s = watchdog_s

    @classmethod
    def from_environment(cls) -> ServiceManager:
        """Take the variables from the environment, so that child processes do not get them."""
        address, usec, pid = (os.environ.pop(name, "") for name in ("NOTIFY_SOCKET", "WATCHDOG_USEC", "WATCHDOG_PID"))
        is_watched = usec.isdecimal() and pid in ("", str(os.getpid()))
        return cls(address, int(usec) / 1e6 if is_watched else 0.0)

    def environment(self) -> dict[str, str]:
        """The variables again, for the program that this process executes."""
        return {"NOTIFY_SOCKET": self._address, "WATCHDOG_USEC": str(round(self.watchdog_s * 1e6))}

    def notify(self, **values: object) -> None:
        """Send one message. Raises nothing: the first failure of a series is logged."""
        if not self._address:
            return
        message = "\n".join(f"{name}={printable(str(value))[:_VALUE_CHARS_MAX]}" for name, value in values.items())
        address = f"\0{self._address[1:]}" if self._address.startswith("@") else self._address
        try:
            with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sock:
                sock.settimeout(_SEND_S)
                sock.connect(address)
                sock.send(message.encode())
        except OSError as error:
            if not self._is_failing:
                log.warning("cannot notify the service manager at %s: %s", self._address, error.strerror or error)
            self._is_failing = True
        else:
            self._is_failing = False
