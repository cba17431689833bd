"""What an operator asks of a target in an object store, and the answer. Pure."""

import re
from typing import Final

from shoalfs.base.ids import TargetId
from shoalfs.base.method import Message, Method


def directory_for(url: str, parent: str = "/var/lib/shoalfs/objects") -> str:
    """The directory of a target for which none was named."""
    return f"{parent}/{re.sub('[^A-Za-z0-9.-]+', '-', url)}"


class SurveyBucket(Message, frozen=True):
    """List the target's bucket, and compare it with the index. ``clears``: remove the orphans first."""

    target: TargetId
    clears: bool = False


class Orphan(Message, frozen=True):
    """An object that the index does not know."""

    name: str
    size_bytes: int
    known_s: int  # how long ago the server saw it first
    damage: str = ""  # why it is not removed


class BucketSurveyed(Message, frozen=True):
    """What a survey has found in a target's bucket.

    ``url`` is empty for a disk. ``stored_bytes``: of all data objects, as the store counts them.
    """

    url: str = ""
    objects: int = 0
    stored_bytes: int = 0
    orphans: tuple[Orphan, ...] = ()  # the first thousand
    removed: int = 0


SURVEY_BUCKET: Final = Method(220, "chunk.survey_bucket", SurveyBucket, BucketSurveyed, roles=frozenset({"admin"}))
