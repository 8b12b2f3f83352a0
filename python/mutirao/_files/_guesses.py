"""Finds the files, folders and patterns that the texts in a call's code, arguments and commands may name.

Compiled code is observed only in watched folders, and its failed lookups nowhere. These names stand in for the rest.
"""

from __future__ import annotations

import fnmatch
import functools
import os
import re
from collections.abc import Callable, Collection, Iterable

# The most places in a request. More are replaced by their folders.
_MAX_PLACES = 100

_WORD = re.compile(r"""[^\s'"(),;<>|]+""")

# A colon ends the scheme of a URL, or a file in `a.h5:/group`, unless it follows the letter of a drive.
_COLON = re.compile(r"(?<!^[A-Z]):(?://)?")

_LEADS_OUTSIDE = re.compile(r"(~|\.\.|[A-Z]:)?[/\\].|\.\.$")

_PLACEHOLDER = re.compile(r"\{[^{}]*\}|%[\d.]*[sdif]")


def is_pattern(text: str) -> bool:
    return bool(re.search(r"[*?]|\[.+\]", text))


def paths_in(text: str) -> set[str]:
    """The parts of a name, a query or a command that may be paths. A template counts up to its first placeholder."""
    # An absolute path may have `=` in it, and any other word may be an option with its value.
    parts = (part for word in _WORD.findall(text) for part in ([word] if word[0] in "/~" else [word, *word.split("=")]))
    words = {piece for part in parts for piece in _COLON.split(part)}
    # A path may contain spaces.
    words.update([text] if len(text) < 4096 and text.isprintable() else [])
    paths = {_PLACEHOLDER.split(word)[0] for word in words}
    return {path for path in paths if re.search(r"\w\.\w|[/\\]|^\.\.$", path)}


def places_outside(is_inside: Callable[[str], bool], texts: Iterable[str]) -> tuple[str, ...]:
    """The absolute paths and patterns in these texts that lead out of the project."""
    paths = (path for text in texts if re.search(r"[/\\]|^\.\.$", text) for path in paths_in(text))
    places = {os.path.abspath(os.path.expanduser(path)) for path in paths if _LEADS_OUTSIDE.match(path)}
    places = {place for place in places if not is_inside(place)}
    while len(places) > _MAX_PLACES:
        deepest = max(place.count(os.sep) for place in places)
        places = {os.path.dirname(place) if place.count(os.sep) == deepest else place for place in places}
        if deepest <= 1:
            break
    return tuple(sorted(places)[:_MAX_PLACES])


class Vocabulary:
    """The texts of one call."""

    def __init__(self, texts: Collection[str]) -> None:
        self._texts = texts

    @functools.cached_property
    def _words(self) -> set[str]:
        return _words_in(" ".join(self._texts))

    @functools.cached_property
    def _endings(self) -> tuple[str, ...]:
        endings = (re.split(r"""[/\\]""", _PLACEHOLDER.split(text)[-1])[-1] for text in self._texts)
        return tuple({ending for ending in endings if re.search(r"[^\W\d]", ending)})

    @functools.cached_property
    def _patterns(self) -> set[str]:
        words = (word for text in self._texts if is_pattern(text) for word in re.split(r"""[\s'"(),]+""", text))
        return {word for word in words if is_pattern(word) and re.search(r"\w[/\\]|\.\w", word)}

    @functools.cached_property
    def suffixes(self) -> set[str]:
        """What may be extensions of file names, with their dots."""
        return set(re.findall(r"\.\w+", " ".join(self._texts)))

    def has_text(self, text: str) -> bool:
        return text in self._texts

    def has_words(self, name: str) -> bool:
        return _words_in(name) <= self._words

    def may_name(self, path: str, read: Collection[str]) -> bool:
        """Whether the call could have built this path from its texts, numbers and the names of files it has read."""
        name = os.path.basename(path)
        if any(fnmatch.fnmatch(path, os.path.abspath(pattern)) for pattern in self._patterns):
            return True
        if not name.endswith(self._endings):
            return False
        unknown = _words_in(name) - self._words
        return not unknown or unknown <= _words_in(" ".join(map(os.path.basename, read)))


def _words_in(text: str) -> set[str]:
    return set(re.findall(r"[^\W\d_]+", text.lower()))
