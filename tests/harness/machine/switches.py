"""Two more ports for each host, on two switches. They go with the namespaces of the hosts."""

from harness.machine.hosts import Host, Hosts, run

RAILS = (0, 1)


class Switches:
    """Each has its own subnet. With ``one_subnet`` all ports are on the first."""

    def __init__(self, hosts: Hosts, *, one_subnet: bool = False) -> None:
        self._netns = hosts.client.netns
        self._one_subnet = one_subnet
        for rail in RAILS:
            self._link("add", f"switch{rail}", "up", "type", "bridge")
        for host in hosts.hosts:
            settings = {"arp_ignore": 1, "arp_announce": 2, "rp_filter": 2} if one_subnet else {}
            for name, value in settings.items():
                run("ip", "netns", "exec", host.netns, "sh", "-c", f"echo {value} >/proc/sys/net/ipv4/conf/all/{name}")
            for rail in RAILS:
                socket, port = _socket(host, rail), f"port{rail}"
                self._link("add", socket, "type", "veth", "peer", "name", port, "netns", host.netns)
                self._link("set", socket, "master", f"switch{0 if one_subnet else rail}", "up")
                run("ip", "-n", host.netns, "addr", "add", f"{self.address(host, rail)}/24", "dev", port)
                run("ip", "-n", host.netns, "link", "set", port, "up")

    def address(self, host: Host, rail: int) -> str:
        return f"10.213.80.{100 * rail + host.number}" if self._one_subnet else f"10.213.{80 + rail}.{host.number}"

    def options(self, host: Host) -> str:
        """For `shoal cluster init` and `join`."""
        return " ".join(f"--address {self.address(host, rail)}" for rail in RAILS)

    def plug(self, host: Host, rail: int, is_in: bool) -> None:
        """The host sees whether its port has a link."""
        self._link("set", _socket(host, rail), "up" if is_in else "down")

    def forward(self, rail: int, is_on: bool) -> None:
        """A switch that hangs: all ports keep their links."""
        self._link("set", f"switch{rail}", "up" if is_on else "down")

    def limit(self, host: Host, rail: int, mbit_per_s: int) -> None:
        """In both directions."""
        bucket = ("tbf", "rate", f"{mbit_per_s}mbit", "burst", "256kb", "latency", "50ms")
        for netns, device in ((host.netns, f"port{rail}"), (self._netns, _socket(host, rail))):
            run("tc", "-n", netns, "qdisc", "replace", "dev", device, "root", *bucket)

    def use_jumbo_frames(self, host: Host) -> None:
        """Without offloading, because a veth passes packets of any size while they are not segmented."""
        for rail in RAILS:
            run("ip", "-n", host.netns, "link", "set", f"port{rail}", "mtu", "9000", "gso_max_segs", "1")
            self.set_mtu(host, rail, 9000)

    def set_mtu(self, host: Host, rail: int, mtu: int) -> None:
        """Of the switch alone."""
        self._link("set", _socket(host, rail), "mtu", str(mtu))

    def lose(self, host: Host, rail: int, one_in: int) -> None:
        """Of the packets to the host, by the last bits of their IP ids. ``one_in`` is a power of two."""
        rules = (
            "add table ip loss",
            "add chain ip loss input { type filter hook input priority 0; }",
            f"add rule ip loss input iifname port{rail} ip id & {one_in - 1} == 1 drop",
        )
        run("ip", "netns", "exec", host.netns, "nft", "; ".join(rules))

    def carried_bytes(self, host: Host, direction: str) -> list[int]:
        """By rail. ``direction``: "rx" or "tx"."""
        files = [f"/sys/class/net/port{rail}/statistics/{direction}_bytes" for rail in RAILS]
        return [*map(int, run("ip", "netns", "exec", host.netns, "cat", *files).stdout.split())]

    def _link(self, *words: str) -> None:
        run("ip", "-n", self._netns, "link", *words)


def _socket(host: Host, rail: int) -> str:
    return f"rail{rail}-{host.number}"
