"""Refuses TOML that no configuration needs, before the parser sees it. Pure.

tomllib takes time and memory that grow with the square of a key's parts, and recurses for each level of nesting.
"""

import re
from typing import Final

KEY_PARTS_MAX: Final = 16
DEPTH_MAX: Final = 16
WORD_CHARS_MAX: Final = 1_000  # of a number or an unquoted key
TOKENS_MAX: Final = 100_000

# A string that is not closed matches, too, so that no text is scanned twice.
_TOKEN: Final = re.compile(
    r"""
    \#.*
    | "{3} (?: [^"\\]+ | \\[\s\S] | "(?!"") )* "{0,5}
    | '{3} (?: [^']+ | '(?!'') )* '{0,5}
    | " (?: [^"\\\n]+ | \\. )* "?
    | ' [^'\n]* '?
    | (?P<word> [\w-]+ )
    | (?P<dot> \. )
    | (?P<opening> [\[{] )
    | (?P<closing> [\]}] )
    | (?P<separator> [=,] | \n (?: \s+ | \#.* )* )
    """,
    re.VERBOSE,
)


def check(text: str) -> None:
    """Raise ValueError, with the line, if the text exceeds a limit."""
    parts, depth = 1, 0
    for count, token in enumerate(_TOKEN.finditer(text)):
        kind = token.lastgroup
        parts = 1 if kind == "separator" else parts + (kind == "dot")
        depth += (kind == "opening") - (kind == "closing")
        if parts > KEY_PARTS_MAX:
            problem = f"a key has more than {KEY_PARTS_MAX} dotted parts"
        elif depth > DEPTH_MAX:
            problem = f"lists and tables are nested more than {DEPTH_MAX} deep"
        elif kind == "word" and len(token[0]) > WORD_CHARS_MAX:
            problem = f"a key or number has more than {WORD_CHARS_MAX} characters"
        elif count >= TOKENS_MAX:
            problem = f"more than {TOKENS_MAX} keys, values and separators"
        else:
            continue
        line = text.count("\n", 0, token.start()) + 1
        raise ValueError(f"line {line}: {problem}: check that this is the right file")
