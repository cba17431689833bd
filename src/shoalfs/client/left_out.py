"""The warning of a listing that does not follow a symlink."""

import warnings


def warn_of_links(first: str, count: int) -> None:
    others = f" and {count - 1} more" if count > 1 else ""
    text = f"the files behind the symlink {first!r}{others} are left out: name the directory that it leads to"
    warnings.warn(text, RuntimeWarning, stacklevel=3)
