"""The best figures of all rounds, as a table and as JSON."""

import json
import sys


class Results:
    def __init__(self) -> None:
        self._best: dict[tuple[str, str], dict[str, float]] = {}

    def add(self, what: str, where: str, unit: str, value: float) -> None:
        """Of a rate more is better, of anything else less."""
        row = self._best.setdefault((what, unit), {})
        row[where] = (max if unit.endswith("/s") else min)(row.get(where, value), value)
        print(f"{what}: {where}: {value:,.2f} {unit}", file=sys.stderr)

    def table(self) -> str:
        """Each figure, and its ratio to the first one of its row."""
        lines = []
        for (what, unit), row in self._best.items():
            first = next(iter(row.values()))
            lines.append(what)
            lines += [f"  {where:<30}{value:>12,.2f} {unit:<8}x {value / first:.2f}" for where, value in row.items()]
        return "\n".join(lines)

    def json(self) -> str:
        rows = [
            {"what": what, "where": where, "unit": unit, "best": value}
            for (what, unit), row in self._best.items()
            for where, value in row.items()
        ]
        return json.dumps(rows, indent=2)
