"""A hook of mkdocs: shows links to source files as paths, because the site has no such files.

In the repository these links work, and `tests/unit/test_tidy.py` checks the functions that they name.
"""

import re

SOURCE_LINK = re.compile(r"\[`([\w.]+)`\]\(\.\./\.\./([\w/]+\.py)\)")


def on_page_markdown(markdown: str, **_: object) -> str:
    return SOURCE_LINK.sub(r"`\1` (`\2`)", markdown)
