"""A planted mistake is looked for in one history after the other, until a checker finds it."""

from collections.abc import Callable
from typing import Any

import pytest

from sim.broken import Broken

Plant = Callable[[Any], None]

PLANTS: dict[str, Plant] = {}
"""Those that CI does not search for. test_patches.py checks that they still fit the code."""

_STALE = (AttributeError, NameError, TypeError)


def searches_for(*plants: Plant, **named: Plant) -> Callable[[Any], Any]:
    """Marks a test that plants these, and takes too long for CI."""

    def mark(test: Any) -> Any:
        module = test.__module__.rpartition(".")[2]
        for name, plant in ({plant.__name__: plant for plant in plants} | named).items():
            PLANTS[f"{module}: {name}"] = plant
        return pytest.mark.long(pytest.mark.release(test))

    return mark


def replacing(owner: object, name: str, value: object) -> Plant:
    return lambda patch: patch.setattr(owner, name, value)


def is_of_a_stale_patch(error: Exception) -> bool:
    """Code without one of its guards may trip an assertion. These errors come from a patch that no longer fits."""
    return ExceptionGroup("", [error]).subgroup(_STALE) is not None


def hunt(name: str, history: Callable[[int], Any], seeds: int, first: int = 0) -> None:
    """Fail unless one of so many histories ends in Broken. A history in which the code fails by itself is passed over,
    unless the patch is to blame.

    ``first``: the one that found it when somebody last looked. It is tried before all others, so it decides how long
    this takes, and nothing else.
    """
    crashes, last = 0, ""
    for seed in (first, *(seed for seed in range(seeds) if seed != first)):
        try:
            history(seed)
        except Broken as error:
            print(f"{name}: found by history {seed}: {str(error)[:120]}")
            return
        except Exception as error:
            if is_of_a_stale_patch(error):
                raise
            crashes, last = crashes + 1, f", the last with {error!r}"
    pytest.fail(f"{name} went unnoticed in {seeds} histories; {crashes} of them ended by themselves{last}")
