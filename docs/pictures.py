"""Writes the SVG files in docs/pictures: `.venv/bin/python docs/pictures.py`.

The plots take their figures from the tables in docs/reference/performance.md, so the two cannot disagree.
Each picture has a white background, which keeps it readable on a dark page.
"""

import math
from collections.abc import Callable, Sequence
from html import escape
from pathlib import Path
from typing import Final, NamedTuple

DOCS: Final = Path(__file__).resolve().parent
INK, FAINT, BLUE, PALE, GREEN, SAND = "#1f2933", "#66727f", "#2563a8", "#e6effa", "#e4f3e9", "#fbf1dc"
ORANGE: Final = "#c2620a"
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


PLOTTED: Final = {
    "One mount, one server, one copy": (
        "cold shuffled epoch, 4 KiB files",
        "cold shuffled epoch, 110 KiB files",
        "read a large file, cold",
        "load a checkpoint, cold",
        "random 4 KiB reads, 4 readers",
        "write 4 KiB files",
        "write 110 KiB files",
        "write and sync a checkpoint",
        "append 4 KiB and fsync",
        "list a directory, cold",
    ),
    "Four mounts, eight servers, two copies": (
        "create in a set-group-id directory",
        "create while another mount lists",
        "overwrite small files",
        "all create in one directory",
        "all create in one directory, hashed names",
        "all create and rename in one directory",
        "all create and rename, hashed names",
        "all write their parts of one file",
        "all write one file, interleaved",
        "cold epoch, 2 files a directory",
    ),
}
SCALED: Final = (
    "cold shuffled epoch, 110 KiB files, 16 readers",
    "one reader, one large file",
    "four writers, 110 KiB files",
)


def _row(title: str) -> list[str]:
    """The further cells of the first row of a table that begins so."""
    page = (DOCS / "reference/performance.md").read_text()
    found = next(row for row in page.splitlines() if row.startswith(f"| {title} |"))
    return [cell.strip() for cell in found.split("|")[2:-1]]


def figures() -> str:
    title, left, step, y = "Speed of a mount on another host, relative to MooseFS", 285, 22, 52
    most = math.ceil(max(float(_row(workload)[3]) for group in PLOTTED.values() for workload in group))
    peer = round(460 / most, 1)  # the length of a bar that is as fast as MooseFS
    shapes = [
        text(20, 24, title, anchor="start", bold=True),
        text(20, 43, "Hosts share one machine with two cores; only shoalfs encrypts", anchor="start", fill=FAINT),
    ]
    for heading, group in PLOTTED.items():
        shapes.append(text(left - 10, y + 19, heading, anchor="end", bold=True))
        y += step + 6
        for workload in group:
            unit, speed, _, ratio, *_ = _row(workload)
            length = round(peer * float(ratio), 1)
            shapes += [
                text(left - 10, y + 13, workload, anchor="end"),
                rect(left, y, length, 16, BLUE),
                text(left + max(length, peer) + 8, y + 13, f"{speed} {unit}", anchor="start"),
            ]
            y += step
    shapes += [
        line(left + peer, 72, left + peer, y, dashed=True),
        line(left, 72, left, y),
        text(left + peer, 67, "MooseFS", fill=FAINT),
        *(text(left + peer * at, y + 16, str(at), fill=FAINT) for at in range(0, most + 1, 1 + most // 15)),
    ]
    return svg(title, y + 28, shapes)


def _curve(points: Sequence[tuple[float, float]], colour: str, *, dashed: bool = False) -> list[str]:
    path = " ".join(f"{x:.1f},{y:.1f}" for x, y in points)
    style = 'stroke-dasharray="5 4"' if dashed else 'stroke-width="2"'
    dots = [] if dashed else [f'<circle cx="{x:.1f}" cy="{y:.1f}" r="3" fill="{colour}"/>' for x, y in points]
    return [f'<polyline points="{path}" fill="none" stroke="{colour}" {style}/>', *dots]


def scaling() -> str:
    title, bottom, height, width = "MiB/s of one mount with 1 to 16 servers", 270, 185, 240
    counts, links = [*map(int, _row("MiB/s with so many servers"))], _row("the links can carry")
    top_mib = 25 * math.ceil(float(links[-1]) / 25)
    shapes = [
        text(20, 24, title, anchor="start", bold=True),
        text(20, 43, "Each server's link is limited to 50 Mbit/s; one copy", anchor="start", fill=FAINT),
        text(520, 24, "shoalfs", fill=BLUE, bold=True),
        text(600, 24, "MooseFS", fill=ORANGE, bold=True),
        text(840, 24, "dashed: what the links can carry", anchor="end", fill=FAINT),
    ]
    for number, workload in enumerate(SCALED):
        left = 45 + 277 * number
        xs = [left + width * count / counts[-1] for count in counts]
        shapes += [
            text(left + width / 2, 72, workload.replace(", 110 KiB files, 16 readers", ", 110 KiB files")),
            line(left, bottom, left + width, bottom),
            line(left, bottom, left, bottom - height),
            *(text(x, bottom + 16, str(count), fill=FAINT) for x, count in zip(xs, counts, strict=True)),
            text(left + width * 3 / 4, bottom + 16, "servers", fill=FAINT),
            *(
                text(left - 5, bottom + 4 - height * mib / top_mib, str(mib), anchor="end", fill=FAINT)
                for mib in range(0, top_mib + 1, 25)
            ),
        ]
        for row, colour in (
            (links, FAINT),
            (_row(f"MooseFS: {workload}"), ORANGE),
            (_row(f"shoalfs: {workload}"), BLUE),
        ):
            points = [(x, bottom - height * float(mib) / top_mib) for x, mib in zip(xs, row, strict=True)]
            shapes += _curve(points, colour, dashed=row is links)
    return svg(title, bottom + 28, shapes)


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
    f"pictures/{draw.__name__}.svg": draw for draw in (system, figures, scaling, write, read, recall)
}

if __name__ == "__main__":
    for path, draw in PICTURES.items():
        (DOCS / path).write_text(draw())
