"""The order in which the systems take their turns, and which cells get more of them."""

from collections.abc import Iterator
from itertools import product

from bench.peers.report import Results, value_of, variation
from bench.peers.rows import Rows

VARIATION_MAX = 1 / 3
TURNS_TO_JUDGE = 3  # fewer have no median that one slow turn leaves alone
FURTHER_TURNS = 2


def turns(rows: Rows, systems: list[str], rounds: int, results: Results) -> Iterator[tuple[int, str, str]]:
    """Yield the round, the row and the system of each turn. The caller adds its result before it takes the next."""
    cells = [*product(rows, systems)]
    for number in range(rounds):
        yield from ((number, key, name) for key, name in cells if not (rows[key].is_input and number))
    again = set()
    for key, name in reversed(cells):  # a row comes after those that make its files, which each round has anew
        values = [value_of(rows[key], result) for result in results[key].get(name, [])]
        if (key, name) in again or (len(values) >= TURNS_TO_JUDGE and variation(values) > VARIATION_MAX):
            again |= {(one, name) for one in (key, *rows[key].needs) if not rows[one].is_input}
    for number in range(rounds, rounds + FURTHER_TURNS):
        yield from ((number, key, name) for key, name in cells if (key, name) in again)
