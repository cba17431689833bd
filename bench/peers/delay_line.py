"""A cable that takes time, for kernels without netem: ``python delay_line.py NAME NAME MILLISECONDS``.

It makes two TAP devices, and passes each frame from one to the other after that time. Frames keep their offloads, so
that one has up to 64 KiB. It returns when the devices exist, and goes on in the background until its host is removed.
"""

import fcntl
import os
import select
import struct
import sys
import time
from collections import deque
from contextlib import suppress

# From linux/if_tun.h.
TUNSETIFF, TUNSETOFFLOAD = 0x400454CA, 0x400454D0
IFF_TAP, IFF_NO_PI, IFF_VNET_HDR = 0x0002, 0x1000, 0x4000
TUN_F_CSUM, TUN_F_TSO4 = 0x01, 0x02
FRAME_BYTES_MAX = 1 << 17
FRAMES_AT_ONCE = 64  # a call of select for each would make this process the limit


def device(name: str) -> int:
    fd = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
    fcntl.ioctl(fd, TUNSETIFF, struct.pack("16sH22x", name.encode(), IFF_TAP | IFF_NO_PI | IFF_VNET_HDR))
    fcntl.ioctl(fd, TUNSETOFFLOAD, TUN_F_CSUM | TUN_F_TSO4)
    return fd


def relay(one: int, other: int, delay_s: float) -> None:
    frames: deque[tuple[float, int, bytes]] = deque()
    while True:
        wait_s = max(0, frames[0][0] - time.monotonic()) if frames else None
        for fd in select.select([one, other], [], [], wait_s)[0]:
            with suppress(BlockingIOError):
                for _ in range(FRAMES_AT_ONCE):
                    frame = os.read(fd, FRAME_BYTES_MAX)
                    frames.append((time.monotonic() + delay_s, other if fd == one else one, frame))
        while frames and frames[0][0] <= time.monotonic():
            with suppress(OSError):  # the device is not up yet
                os.write(*frames.popleft()[1:])


if __name__ == "__main__":
    ends = device(sys.argv[1]), device(sys.argv[2])
    if not os.fork():
        os.closerange(0, 3)
        os.nice(-20)  # a cable does not wait for a processor
        relay(*ends, float(sys.argv[3]) / 1000)
