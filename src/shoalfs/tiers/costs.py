"""What data costs in a pool, by the pool's cost label. Pure."""

import re
from typing import Final

from shoalfs.mds.messages import Pool

_TIB: Final = 1 << 40
_PRICE: Final = re.compile(r"([$€£¥]?)([0-9]+(?:\.[0-9]+)?)( ?(?:[$€£¥]|[A-Za-z]+))?")


def cost_line(pool: Pool, size_bytes: int) -> str:
    """A label such as "23 USD" or "$4.5" is the price of a TiB for a month. Any other one is only quoted."""
    if not pool.cost:
        return f"in pool {pool.name}, which has no cost label: `shoal pool set {pool.name} --cost LABEL`"
    found = _PRICE.fullmatch(pool.cost)
    if found is None:
        return f"in pool {pool.name}, cost: {pool.cost}"
    amount = float(found[2]) * size_bytes / _TIB
    less, amount = ("less than ", 0.01) if 0 < amount < 0.01 else ("", amount)
    return f"in pool {pool.name}, {less}{found[1]}{amount:,.2f}{found[3] or ''} a month"
