"""Sizes and durations, as people read them. Pure."""


def size(size_bytes: int) -> str:
    """ "1.5 GiB": three digits that people read."""
    value = float(size_bytes)
    for unit in ("B", "KiB", "MiB", "GiB", "TiB"):
        if value < 1024 or unit == "TiB":
            break
        value /= 1024
    return f"{value:.0f} {unit}" if unit == "B" or value >= 100 else f"{value:.1f} {unit}"


def duration(ms: int) -> str:
    """ "45 s", "12 min", "3 h", "4 days"."""
    if ms < 120_000:
        return f"{ms // 1000} s"
    if ms < 7_200_000:
        return f"{ms // 60_000} min"
    return f"{ms // 3_600_000} h" if ms < 172_800_000 else f"{ms // 86_400_000} days"


def period(ms: int) -> str:
    """ "7 days", "1 day 12 h", "1 h 30 min": exact, for what was set."""
    parts = []
    for unit, unit_ms in (("days", 86_400_000), ("h", 3_600_000), ("min", 60_000), ("s", 1_000), ("ms", 1)):
        count, ms = divmod(ms, unit_ms)
        if count:
            parts.append(f"{count} {'day' if (count, unit) == (1, 'days') else unit}")
    return " ".join(parts) or "0 s"
