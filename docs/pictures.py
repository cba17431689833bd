"""Writes the SVG files in docs/pictures: `.venv/bin/python docs/pictures.py`.

The plot takes its ratios from the tables in docs/reference/performance.md, so the two cannot disagree.
Each picture has a white background, which keeps it readable on a dark page.
"""

import math
import re
from collections.abc import Callable, Sequence
from html import escape
from pathlib import Path
from typing import Final, NamedTuple

DOCS: Final = Path(__file__).resolve().parent
INK, FAINT, BLUE, PALE, GREEN, SAND = "#1f2933", "#66727f", "#2563a8", "#e6effa", "#e4f3e9", "#fbf1dc"
ORANGE, TEAL = "#c2620a", "#7fc4c0"
WIDTH: Final = 860


def text(x: float, y: float, words: str, *, anchor: str = "middle", fill: str = INK, bold: bool = False) -> str:
    weight = ' font-weight="bold"' if bold else ""
    return f'<text x="{x:g}" y="{y:g}" text-anchor="{anchor}" fill="{fill}"{weight}>{escape(words, quote=False)}</text>'


def rect(x: float, y: float, width: float, height: float, fill: str, stroke: str = "none") -> str:
    return f'<rect x="{x:g}" y="{y:g}" width="{width:g}" height="{height:g}" rx="4" fill="{fill}" stroke="{stroke}"/>'


def line(x1: float, y1: float, x2: float, y2: float, *, arrow: bool = False, dashed: bool = False) -> str:
    style = (' marker-end="url(#arrow)"' if arrow else "") + (' stroke-dasharray="5 4"' if dashed else "")
    return f'<line x1="{x1:g}" y1="{y1:g}" x2="{x2:g}" y2="{y2:g}" stroke="{INK if arrow else FAINT}"{style}/>'


def box(x: float, y: float, width: float, fill: str, title: str, *lines: str) -> list[str]:
    middle = x + width / 2
    return [
        rect(x, y, width, 32 + 18 * len(lines), fill, FAINT),
        text(middle, y + 21, title, bold=True),
        *(text(middle, y + 40 + 18 * number, words) for number, words in enumerate(lines)),
    ]


def svg(title: str, height: float, shapes: Sequence[str]) -> str:
    head = (
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {height:g}" width="{WIDTH}" role="img" '
        'font-family="Helvetica, Arial, DejaVu Sans, sans-serif" font-size="13">'
    )
    arrow = (
        '<marker id="arrow" markerWidth="10" markerHeight="8" refX="10" refY="4" orient="auto">'
        f'<path d="M0 0L10 4L0 8z" fill="{INK}"/></marker>'
    )
    parts = [head, f"<title>{title}</title>", arrow, rect(0, 0, WIDTH, height, "white"), *shapes, "</svg>"]
    return "\n".join(parts) + "\n"


def system() -> str:
    shapes = [
        *box(30, 14, 250, PALE, "Mount (FUSE)", "any program, plain file I/O"),
        *box(305, 14, 250, PALE, "Python client", "fsspec, PyTorch, TensorFlow"),
        *box(580, 14, 250, PALE, "S3 gateway", "any S3 client"),
        *(line(x, 64, x, 84) for x in (155, 430, 705)),
        line(155, 84, 705, 84),
        line(190, 84, 190, 146, arrow=True),
        text(200, 120, "names, attributes, small files", anchor="start"),
        line(670, 84, 670, 146, arrow=True),
        text(660, 120, "file data, in parallel", anchor="end"),
        *(rect(30 + offset, 146 + offset, 310, 86, SAND, FAINT) for offset in (12, 6)),
        *box(30, 146, 310, SAND, "Metadata service", "1, 3 or 5 nodes", "Raft log and LMDB",
             "leases keep caches coherent"),
        *(rect(508 + offset, 146 + offset, 310, 86, GREEN, FAINT) for offset in (12, 6)),
        *box(508, 146, 310, GREEN, "Chunkservers", "immutable chunks with checksums", "replicas or erasure coding",
             "disks, or an object store for cold data"),
        line(508, 196, 354, 196, arrow=True, dashed=True),
        text(432, 188, "heartbeats"),
    ]  # fmt: skip
    return svg("Clients, metadata service and chunkservers", 258, shapes)


Cells = dict[str, str]
BARS: Final = {"Ratio": BLUE, "Ratio in the clear": TEAL}  # by the heading of their column
CURVES: Final = {
    "One epoch on many mounts: files/s": ("shoalfs", "MooseFS"),
    "Metadata server's CPU time: us a file": ("Leader, us", "MooseFS's master, us"),
}
PAR_X, DOUBLING, DOUBLINGS = 410, 28, 4  # where a bar begins, how far twice the speed is, and how often to each side
WORST_CALLS: Final = 3


def _table(name: str) -> list[Cells]:
    """The lines of a table that `python -m bench figures` has written. "title" is the first cell of each."""
    page = (DOCS / "reference/performance.md").read_text()
    marked = page.partition(f"<!-- figures {name} -->")[2].partition("<!-- end -->")[0]
    rows = [[cell.strip() for cell in row.split("|")[1:-1]] for row in marked.splitlines() if row.startswith("| ")]
    return [dict(zip(rows[0], row, strict=True)) | {"title": row[0].replace("`", "")} for row in rows[1:]]


def _figure(cells: Cells, heading: str) -> float | None:
    found = re.match(r"[\d,.]+", cells.get(heading, ""))
    return float(found[0].replace(",", "")) if found else None


def _groups() -> dict[str, list[Cells]]:
    calls = _table("calls")
    worst = sorted(calls[:-1], key=lambda cells: _figure(cells, "Ratio") or 0)[:WORST_CALLS]
    means = [cells | {"title": f"geometric mean of all {len(calls) - 1}"} for cells in calls[-1:]]
    jobs = next((cells for cells in _table("jobs") if cells["title"] == "Ratio to MooseFS"), {})
    return {
        "Drawn jobs: the mean": [
            {"title": one.lower(), "Ratio": jobs[one]} for one in jobs if "," not in one and "writer" in one
        ],
        "Real programs": _table("programs")[:-1],
        "Data sets and checkpoints": _table("node"),
        "Checkpoints over limited links": _table("links"),
        "Single calls: the mean, and the worst": means + worst,
    }


def _bars(cells: Cells, y: float) -> list[str]:
    shapes = [text(PAR_X - DOUBLING * DOUBLINGS - 34, y + 13, cells["title"], anchor="end")]
    for number, (heading, colour) in enumerate(BARS.items()):
        top, speed = y + 9 * number, _figure(cells, heading)
        length = round(DOUBLING * max(-DOUBLINGS, min(DOUBLINGS, math.log2(speed or 1))), 1)
        if heading in cells:
            label = "failed" if speed is None else cells[heading]
            x, anchor = (PAR_X + length - 3, "end") if length < 0 else (PAR_X + length + 3, "start")
            shapes.append(rect(PAR_X + min(length, 0), top, abs(length), 8, colour))
            shapes.append(f'<g font-size="9">{text(x, top + 7.5, label, anchor=anchor)}</g>')
    return shapes


def _curves(title: str, headings: Sequence[str], bottom: float) -> list[str]:
    left, width, height, rows = 630, 200, 190, _table("mounts")
    most = max((_figure(cells, heading) or 1 for cells in rows for heading in headings), default=1)
    step = 10 ** math.floor(math.log10(most))
    top = step * math.ceil(most / step)
    xs = [round(left + width * int(cells["title"]) / int(rows[-1]["title"]), 1) for cells in rows]
    shapes = [
        text(WIDTH - 20, bottom - height - 18, title, anchor="end", bold=True),
        line(left, bottom, left + width, bottom),
        line(left, bottom, left, bottom - height),
        text(left + width * 2 / 3, bottom + 16, "mounts", fill=FAINT),
        *(text(x, bottom + 16, cells["title"], fill=FAINT) for x, cells in zip(xs, rows, strict=True)),
        *(text(left - 5, bottom + 4 - height * at, f"{top * at:,g}", anchor="end", fill=FAINT) for at in (0, 0.5, 1)),
    ]
    for heading, colour in zip(headings, (BLUE, ORANGE), strict=True):
        values = zip(xs, (_figure(cells, heading) for cells in rows), strict=True)
        points = [(x, round(bottom - height * value / top, 1)) for x, value in values if value]
        path = " ".join(f"{x},{y}" for x, y in points)
        shapes.append(f'<polyline points="{path}" fill="none" stroke="{colour}" stroke-width="2"/>')
        shapes += [f'<circle cx="{x}" cy="{y}" r="3" fill="{colour}"/>' for x, y in points]
    return shapes


def figures() -> str:
    title, y = "Speed of shoalfs relative to MooseFS", 72
    shapes = [
        text(20, 24, title, anchor="start", bold=True),
        text(20, 43, "All hosts share one machine; MooseFS does not encrypt", anchor="start", fill=FAINT),
        text(PAR_X - 10, 70, "slower", anchor="end", fill=FAINT),
        text(PAR_X + 10, 70, "times as fast", anchor="start", fill=FAINT),
    ]
    legend = (("shoalfs with TLS", BLUE), ("shoalfs with chunk data in the clear", TEAL), ("MooseFS", ORANGE))
    for number, (name, colour) in enumerate(legend):
        shapes += [rect(530, 14 + 17 * number, 16, 10, colour), text(552, 24 + 17 * number, name, anchor="start")]
    for heading, group in _groups().items():
        shapes.append(text(20, y + 17, heading, anchor="start", bold=True))
        y += 24
        for cells in group:
            shapes += _bars(cells, y)
            y += 22
    shapes.append(f'<path d="M{PAR_X} 76V{y}" stroke="{ORANGE}"/>')
    for number, (name, headings) in enumerate(CURVES.items()):
        shapes += _curves(name, headings, 330 + 290 * number)
    return svg(title, max(y, 640) + 12, shapes)


class Message(NamedTuple):
    """An arrow between two parties of a sequence diagram, by their positions."""

    sender: int
    receiver: int
    label: str
    is_reply: bool = False


class Action(NamedTuple):
    """What one party does by itself."""

    party: int
    label: str


def sequence(title: str, parties: Sequence[tuple[str, str]], events: Sequence[Message | Action]) -> str:
    xs = [125 + (WIDTH - 250) * number // (len(parties) - 1) for number in range(len(parties))]
    height = 72 + 32 * len(events)
    shapes = [line(x, 42, x, height - 8) for x in xs]
    for x, (name, fill) in zip(xs, parties, strict=True):
        shapes += box(x - 90, 10, 180, fill, name)
    for number, event in enumerate(events):
        y, width = 76 + 32 * number, 7 * len(event.label) + 12
        if isinstance(event, Action):
            x = xs[event.party]
            shapes += [rect(x - width / 2, y - 16, width, 22, parties[event.party][1], FAINT), text(x, y, event.label)]
        else:
            start, end = xs[event.sender], xs[event.receiver]
            middle = (start + end) / 2
            shapes += [
                rect(middle - width / 2 + 8, y - 18, width - 16, 16, "white"),
                text(middle, y - 6, event.label),
                line(start, y, end, y, arrow=True, dashed=event.is_reply),
            ]
    return svg(title, height, shapes)


_DATA_PARTIES: Final = (("Program", "white"), ("Mount", PALE), ("Chunkservers", GREEN), ("Metadata leader", SAND))


def write() -> str:
    events = [
        Message(0, 1, "write"),
        Action(1, "buffer as dirty data"),
        Message(1, 0, "returns", is_reply=True),
        Message(0, 1, "fsync"),
        Message(1, 2, "PUT chunk, to each target"),
        Action(2, "verify, append, sync"),
        Message(2, 1, "receipts", is_reply=True),
        Message(1, 3, "COMMIT extents and receipts"),
        Action(3, "log on a quorum, apply"),
        Message(3, 1, "committed", is_reply=True),
        Message(1, 0, "returns", is_reply=True),
    ]
    return sequence("A write and an fsync", _DATA_PARTIES, events)


def read() -> str:
    events = [
        Message(0, 1, "open"),
        Message(1, 3, "OPEN, unless the inode is leased"),
        Message(3, 1, "attributes, lease, data of a small file", is_reply=True),
        Message(0, 1, "read"),
        Message(1, 3, "request the extents, unless cached"),
        Message(3, 1, "chunk numbers and hashes", is_reply=True),
        Message(1, 2, "GET, from one replica"),
        Message(2, 1, "blocks of 64 KiB", is_reply=True),
        Action(1, "verify against the hash"),
        Message(1, 0, "data", is_reply=True),
    ]
    return sequence("A first read from another machine", _DATA_PARTIES, events)


def recall() -> str:
    events = [
        Message(0, 1, "UNLINK d/f"),
        Action(1, "1. mark name and inodes: no new leases"),
        Message(1, 2, "2. INVALIDATE name and inodes"),
        Action(2, "drop from mount and kernel"),
        Message(2, 1, "acknowledged; f is open here", is_reply=True),
        Action(1, "3. log on a quorum, apply"),
        Action(1, "4. remove the marks"),
        Message(1, 0, "reply, with leases", is_reply=True),
    ]
    parties = (("Mount A", PALE), ("Metadata leader", SAND), ("Mount B, with a lease", PALE))
    return sequence("A recall before a mutation", parties, events)


PICTURES: Final[dict[str, Callable[[], str]]] = {
    f"pictures/{draw.__name__}.svg": draw for draw in (system, figures, write, read, recall)
}

if __name__ == "__main__":
    for path, draw in PICTURES.items():
        (DOCS / path).write_text(draw())
