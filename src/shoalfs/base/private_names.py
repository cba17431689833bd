"""Checks that a library has the private names that shoalfs uses. docs/contributing.md lists them. Pure."""

from operator import attrgetter

from shoalfs.base.errors import UserError


def require(library: str, owner: object, *names: str) -> None:
    """Raise UserError unless ``owner`` has all these attributes, whose names may have dots."""
    missing = []
    for name in names:
        try:
            attrgetter(name)(owner)
        except AttributeError:
            missing.append(name)
    if missing:
        raise UserError(
            f"{library} lacks {', '.join(missing)}, which shoalfs uses: install a release that shoalfs supports "
            "(`pip check`), or a newer shoalfs"
        )
