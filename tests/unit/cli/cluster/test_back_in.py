"""Which targets `--back-in` is for, and what it refuses."""

import pytest

from shoalfs.base.errors import UserError
from shoalfs.cli.cluster import absences
from shoalfs.mds import messages as m

UP, DOWN, OUT = m.TargetState.UP, m.TargetState.DOWN, m.TargetState.OUT


def targets(*states):
    return [m.Target(n, bytes(16), "a", "tcp:a:1", 1, state, 1, back_by_ns=5) for n, state in enumerate(states, 1)]


@pytest.mark.parametrize(
    ("states", "within_ms", "numbers"),
    [((UP, DOWN, OUT), 1, [1]), ((DOWN, DOWN, OUT), 1, [1, 2]), ((OUT,), 1, []), ((UP, DOWN), 0, [1, 2])],
)
def test_replacement_of_a_failed_disk_is_not_put_off(states, within_ms, numbers):
    assert [target.id for target in absences.concerned(targets(*states), within_ms)] == numbers


def test_time_needs_a_unit_and_has_a_limit():
    assert [absences.back_in_ms(text) for text in ("0", "1h30m")] == [0, 5_400_000]
    for text, why in (("60", "needs a unit"), ("01:00:00", "1h30m.*in place of colons"), ("8d", "at most 7d")):
        with pytest.raises(UserError, match=why):
            absences.back_in_ms(text)
