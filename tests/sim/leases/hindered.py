"""What may happen to a mount's process and its line in the worlds of leases."""

import trio

from shoalfs.mds.client.session import MdsClient
from shoalfs.mds.messages import RENEW
from sim.kernel.linux import Kernel
from sim.leases.lease_network import Line


class Hindered:
    """A mount of such a world."""

    line: Line
    linux: Kernel
    session: MdsClient

    def stop(self) -> None:
        """As SIGSTOP: nothing arrives, nothing leaves, the kernel goes on with what it has."""
        self.linux.device.stops += 1
        self.line.cut()

    def go_on(self) -> None:
        self.linux.device.resume()
        self.line.heal()

    async def hinder(self, kind: str, long_s: float) -> None:
        """ "reset", "cut", "stop" or "mute" for so long; nothing for what else there is."""
        if kind == "reset":
            self.line.reset()
        elif kind == "cut":
            self.line.cut()
            await trio.sleep(long_s)
            self.line.heal()
        elif kind == "stop":
            self.stop()
            await trio.sleep(long_s)
            self.go_on()
        elif kind == "mute" and hasattr(self, "session"):
            await self._mute(long_s)

    async def _mute(self, long_s: float) -> None:
        """Only its renewals are held up: it falls silent, and still gets leases."""
        leader, until = self.session._leader, trio.current_time() + long_s
        call = leader.call

        async def held(method, *rest):
            if method is RENEW:
                await trio.sleep_until(until)
            return await call(method, *rest)

        leader.call = held
        await trio.sleep_until(until)
