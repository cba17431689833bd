"""Chooses the small extents of a file that are merged into one. Pure.

A program that appends a line and syncs it, again and again, creates a chunk for each line: 8 KiB on each target, a row
in the metadata, a request when it is read. So adjacent extents are merged, as the runs of a log-structured tree are
(O'Neil et al., The log-structured merge-tree, 1996): only those of about equal size, so that a byte is stored again
once for each doubling and not for each append, and n bytes written one by one are in about log2(n) extents.
"""

from collections.abc import Iterable, Iterator, Sequence

from shoalfs.base.limits import MERGED_BYTES_MAX, MERGED_EXTENTS_MAX
from shoalfs.fs.data.extent_map import Span
from shoalfs.mds.messages import Extent

PIECES_MIN = 16  # fewer extents are not merged


def choose(spans: Iterable[Span], limit_bytes: int = MERGED_BYTES_MAX) -> Sequence[Extent]:
    """The last adjacent extents in ``spans`` that are worth a merge: at least PIECES_MIN, with at most ``limit_bytes``
    in sum, and none larger than the others together. Empty if there are none."""
    for run in reversed(list(_runs(spans, limit_bytes // 2))):
        for end in range(len(run), PIECES_MIN - 1, -1):
            count = _worth(run, end, limit_bytes)
            if count >= PIECES_MIN:
                return run[end - count : end]
    return ()


def _worth(run: Sequence[Extent], end: int, limit_bytes: int) -> int:
    """The number of extents before ``end`` that can be merged; 0 if one of them is always too large beside the
    others."""
    best = total_bytes = largest_bytes = 0
    for count in range(1, min(end, MERGED_EXTENTS_MAX) + 1):
        length_bytes = run[end - count].length_bytes
        total_bytes += length_bytes
        if total_bytes > limit_bytes:
            break
        largest_bytes = max(largest_bytes, length_bytes)
        if 2 * largest_bytes <= total_bytes:
            best = count
    return best


def _runs(spans: Iterable[Span], piece_bytes_max: int) -> Iterator[list[Extent]]:
    """Runs of adjacent extents, each with at most ``piece_bytes_max``."""
    run: list[Extent] = []
    for span in spans:
        if isinstance(span, Extent) and span.length_bytes <= piece_bytes_max:
            run.append(span)
        elif run:
            yield run
            run = []
    if run:
        yield run
