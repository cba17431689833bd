"""Removes what looks like a secret from text. Pure.

A bundle packs no file of keys or credentials. This is for secrets that have come into a log or an address by mistake.
Every repetition in front of a fixed part is bounded, so that the time is linear in the length of the text.
"""

import re
from typing import Final

_NAMES: Final = r"(?:secret|password|passwd|token|signature|credential|(?:access|account|private|api|sas)[_-]?key)"
_RULES: Final = tuple(
    (re.compile(pattern, re.IGNORECASE), kept + "REMOVED")
    for pattern, kept in (
        (r"-----BEGIN [A-Z ]{0,20}PRIVATE KEY-----[\w+/=\s\\]*", ""),
        (r'(://)[^\s"@]{1,1024}(?=@)', r"\1"),  # user and password in an address
        (r'(https?://[^\s"?]{1,2048}\?)[^\s"\\]+', r"\1"),  # its query, as of a signed one
        (r"""(authorization\\?["']?[:=] ?\\?["']?)[^\n"'\\]+""", r"\1"),
        (rf"""({_NAMES}(?:[_-]?(?:key|id))?\\?["']? ?[:=] ?\\?["']?)[^\s"'\\]+""", r"\1"),
    )
)


def redacted(text: str) -> str:
    for pattern, replacement in _RULES:
        text = pattern.sub(replacement, text)
    return text
