"""BoundedDict keeps the entries that were assigned last."""

import copy

from shoalfs.base.bounded_dict import BoundedDict


def test_assigning_renews_an_entry_and_reading_does_not():
    kept = BoundedDict(3)
    kept.update(a=1, b=2, c=3)
    kept["a"] = 4
    assert kept["b"] == 2
    kept.setdefault("d", 5)
    assert list(kept.items()) == [("c", 3), ("a", 4), ("d", 5)]


def test_deep_copy_has_the_same_bound():
    kept = BoundedDict(1)
    kept["a"] = 1
    other = copy.deepcopy(kept)
    other["b"] = 2
    assert (kept, other) == ({"a": 1}, {"b": 2})
