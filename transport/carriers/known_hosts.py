"""KnownHosts: all addresses of the metadata nodes, for a process that starts while the first one of each is down."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field

Hosts = tuple[str, ...]


@dataclass(frozen=True, slots=True)
class KnownHosts:
    """The addresses of each metadata node's machine, by the host in the node's address.

    They are hints: the certificate proves who answers. ``save`` keeps changed entries for later processes. It runs in a
    thread, and raises OSError and UserError.
    """

    by_first: dict[str, Hosts] = field(default_factory=dict)
    save: Callable[[Mapping[str, Hosts]], None] | None = None

    def of(self, first: str) -> Hosts:
        return self.by_first.get(first, (first,))
