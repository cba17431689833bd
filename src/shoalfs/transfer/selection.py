"""Which paths the patterns, the list and `--part` leave, and where they may not do what was meant."""

import errno
import fnmatch
import os
import re
import stat
from bisect import bisect_left
from collections.abc import Callable, Collection, Iterable, Sequence
from typing import Final, NamedTuple

from xxhash import xxh3_64_intdigest

from shoalfs.base.errors import UserError
from shoalfs.client.paths import ancestors
from shoalfs.host.path_list import likely_mistake
from shoalfs.transfer.entries import Entry

_GLOBS_MAX: Final = 1_000
_MISSING: Final = "--files-from names it, but the source has no such path"
_CHOICE: Final = re.compile(r"\{([^{}]*,[^{}]*)\}|(?<![^/])\*\*/")
_UNSUPPORTED: Final = re.compile(r"\[:[a-z]+:\]|\{\{.*\}\}|\{\w+\.\.\w+\}|(^|/)\.\.(/|$)")


class Pattern:
    """One with a slash before its end is for the whole path, any other for a name at any depth. What matches a
    directory matches all below it. The constructor raises UserError."""

    def __init__(self, option: str, text: str) -> None:
        self.text, self.label = text, f"{option} '{text}'"
        if found := _UNSUPPORTED.search(text):
            raise UserError(f"{self.label}: '{found[0]}' is not supported: use *, **, ?, [a-z] and {{a,b}}")
        text = re.sub(r"/\*\*\*$", "/", text)  # rsync's "the directory and all in it"
        self._is_for_directories = text.endswith("/")
        self.is_for_paths = "/" in text.rstrip("/")
        self.is_anchored = text.startswith(("/", "./"))
        self.parts = [part for part in text.split("/") if part not in ("", ".")]
        literal = "/".join(self.parts).replace("[^", "[!")  # a name may have braces or backslashes itself
        glob = re.sub(r"\\([^!^])", r"[\1]", literal)
        self._match = re.compile("|".join(map(fnmatch.translate, {literal, *self._expand(glob)}))).match

    def _expand(self, glob: str) -> list[str]:
        """Into globs that fnmatch understands, whose * also matches slashes."""
        left, done = [glob], []
        while left:
            if found := _CHOICE.search(glob := left.pop()):
                choices = found[1].split(",") if found[1] else ["", "*/"]
                left += [glob[: found.start()] + one + glob[found.end() :] for one in choices]
            else:
                done.append(glob)
            if len(done) > _GLOBS_MAX:
                raise UserError(f"{self.label}: it has more than {_GLOBS_MAX} alternatives: use * for some")
        return done

    def find(self, path: bytes, *, is_file: bool) -> str:
        """The shortest of the path and its ancestors that matches; empty if none does."""
        found, own = "", [] if is_file and self._is_for_directories else [path]
        for text in map(os.fsdecode, (*own, *ancestors(path))):
            if self._match(text if self.is_for_paths else text.rpartition("/")[2]):
                found = text
        return found

    def matches(self, entry: Entry) -> bool:
        return bool(self.find(entry.path, is_file=entry.is_file))


class Part(NamedTuple):
    """One of the runs that share a copy. ``number`` counts from 1."""

    number: int
    of: int

    @classmethod
    def parse(cls, text: str) -> Part:
        """Raises ValueError."""
        found = re.fullmatch(r"([0-9]{1,6})/([0-9]{1,6})", text.strip())
        if found is None or not 1 <= int(found[1]) <= int(found[2]):
            raise ValueError(f"expected K/N with K from 1 to N, such as 2/4, got {text!r}")
        return cls(int(found[1]), int(found[2]))

    def has(self, entry: Entry) -> bool:
        """Whether this run copies the file. Every machine and every release must find the same answer.

        The names of one file belong to one part. Inode numbers would not do: they may differ between machines.
        """
        key = b"%d %d" % (entry.size_bytes, entry.mtime_ns) if entry.identity else entry.path
        return xxh3_64_intdigest(key) % self.of == self.number - 1


class Selection:
    """Decides which entries a sync takes.

    ``tops``: the names of the source's and the target's directory. ``listed``: only these paths are taken, with all
    below them. The constructor raises UserError.
    """

    def __init__(
        self,
        include: Sequence[str] = (),
        exclude: Sequence[str] = (),
        tops: Sequence[str] = (),
        listed: Collection[bytes] | None = None,
    ) -> None:
        self.listed = None if listed is None else frozenset(listed)
        self._sorted = sorted(self.listed or ())
        self.include = [Pattern("--include", text) for text in include]
        self.exclude = [Pattern("--exclude", text) for text in exclude]
        self.tops = tops
        for one in self.exclude:
            if include and re.fullmatch(r"/?(\*\*/)?\*+", one.text):
                raise UserError(f"{one.label}: it wins over --include, so nothing is left: give --include alone")
        if len(include) > 1 and "*/" in include:
            raise UserError("--include '*/': it takes all files of all directories: leave it out")

    def is_listed(self, path: bytes) -> bool:
        """Whether the list has the path or a directory above it. Without a list, all paths count as listed."""
        return self.listed is None or path in self.listed or not self.listed.isdisjoint(ancestors(path))

    def _is_above_listed(self, directory: bytes) -> bool:
        at = bisect_left(self._sorted, prefix := directory + b"/")
        return at < len(self._sorted) and self._sorted[at].startswith(prefix)

    def enters(self, directory: bytes) -> bool:
        is_on_the_way = self.is_listed(directory) or self._is_above_listed(directory)
        return is_on_the_way and not any(one.find(directory, is_file=False) for one in self.exclude)

    def excludes(self, entry: Entry) -> bool:
        if not (self.is_listed(entry.path) or (entry.is_dir and self._is_above_listed(entry.path))):
            return True
        return bool(self.exclude) and any(one.matches(entry) for one in self.exclude)

    def takes(self, entry: Entry) -> bool:
        if self.excludes(entry) or not self.is_listed(entry.path):
            return False
        return not self.include or any(one.matches(entry) for one in self.include)


class PatternCheck:
    """Watches the patterns and the list during one run. ``warn`` gets each message once."""

    def __init__(self, selection: Selection, warn: Callable[[str], None]) -> None:
        self._selection = selection
        self._warn = warn
        patterns = [*selection.include, *selection.exclude]
        self._unmatched = list(patterns)
        self._reported = set[Pattern]()
        self._unseen = set(selection.listed or ())
        self._empty = set(self._unseen)  # listed paths below which the source has shown nothing
        # As rsync and rclone read them.
        floating = [one for one in patterns if one.is_for_paths and not one.is_anchored]
        self._deeper = {one: Pattern("", f"**/{one.text}") for one in floating if not one.text.startswith("*")}
        self._unwarned_deeper = dict(self._deeper)
        self._starred = [
            one for one in patterns if one.is_for_paths and "**" not in one.text and not one.text.startswith("*")
        ]
        # As paths from the working directory or the root.
        self._shortened = [
            (one, Pattern("", "/" + "/".join(one.parts[at + 1 :])))
            for one in selection.exclude
            for at, part in enumerate(one.parts[:-1])
            if part in selection.tops
        ]

    def see_target(self, entry: Entry) -> None:
        if self._unmatched:
            self._count(entry, self._selection.exclude)

    def see_source(self, entry: Entry) -> None:
        selection = self._selection
        if self._empty or self._unseen:
            self._empty.difference_update(above := list(ancestors(entry.path)))
            self._unseen.difference_update((entry.path, *above))
        if self._unmatched:
            self._count(entry, selection.exclude if selection.excludes(entry) else selection.include)
        for one, deeper in list(self._unwarned_deeper.items()):
            if deeper.matches(entry) and not one.matches(entry):
                del self._unwarned_deeper[one]
                self._warn(f"{one.label} does not match {os.fsdecode(entry.path)}: {_say_where(one)}")
        for one in list(self._starred):
            if (found := one.find(entry.path, is_file=entry.is_file)).count("/") >= max(1, len(one.parts)):
                self._starred.remove(one)
                self._warn(f"{one.label} also matches {found}, because * matches slashes: write ** if you mean that")

    def _count(self, entry: Entry, patterns: Sequence[Pattern]) -> None:
        self._unmatched = [one for one in self._unmatched if not (one in patterns and one.matches(entry))]

    def report_unmatched(self, *, is_final: bool) -> None:
        for one in self._unmatched:
            if one not in self._reported:
                self._reported.add(one)
                what = "matches nothing" if one in self._selection.exclude else "selects nothing in the source"
                self._warn(f"{one.label} {what}{'' if is_final else ' so far'}: check its spelling")

    def missing(self) -> list[Entry]:
        """An entry with a problem for each listed path that the source lacks, unless it is excluded."""
        files = (  # fewer patterns match a file
            Entry(path, stat.S_IFREG, problem=f"{_MISSING}: {likely_mistake(path)}") for path in sorted(self._unseen)
        )
        return [entry for entry in files if not self._selection.excludes(entry)]

    def check_emptied(self, entries: Iterable[Entry]) -> None:
        """Raise OSError if one of them is in a listed directory that is empty in the source, as a mount point is."""
        for entry in entries if self._empty else ():
            listed = [above for above in ancestors(entry.path) if above in (self._selection.listed or ())]
            if listed and listed[-1] in self._empty and self._selection.takes(entry):
                problem = f"{os.fsdecode(listed[-1])} is empty in the source, so --delete has stopped"
                raise OSError(errno.ENOENT, f"{problem}: mount it, or list the directory above it")

    def check_deletion(self, entries: Iterable[Entry]) -> None:
        """Raise OSError if an --exclude was probably meant to protect one of them."""
        guesses = [(one, meant, f"write '{meant.text}'") for one, meant in self._shortened if one in self._unmatched]
        guesses += [(one, self._deeper[one], _say_where(one)) for one in self._selection.exclude if one in self._deeper]
        for entry in entries if guesses else ():
            for one, meant, remedy in guesses:
                if meant.matches(entry) and self._selection.takes(entry):
                    problem = f"{one.label} does not protect {os.fsdecode(entry.path)}, so --delete has stopped"
                    raise OSError(errno.EINVAL, f"{problem}: {remedy}")


def _say_where(pattern: Pattern) -> str:
    return f"write '**/{pattern.text}' for any depth, or '/{pattern.text}' for the top only"
