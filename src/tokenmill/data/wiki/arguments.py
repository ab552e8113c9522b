"""The arguments of one template call in wikitext, as the functions that expand templates see them.

``render`` builds an ``Arguments`` for each template, and passes it to an ``Expand`` function. *Marked text*
is text that still contains the control characters of ``marks``.
"""

from collections.abc import Callable, Mapping
from typing import Any

from tokenmill.data.wiki import marks


class Arguments:
    """A template's arguments by name or number. Each is rendered to marked text when it is first read.

    Attributes:
        shelf: the page's ``Shelf`` of texts that are set aside.
        language: the language code of the wiki.
    """

    def __init__(
        self, codes: Mapping[str, Any], render: Callable[[Any], str], shelf: marks.Shelf, language: str
    ) -> None:
        self._codes = codes
        self._render = render
        self._texts: dict[str, str] = {}
        self._quoted: set[str] = set()  # the arguments that were read as raw wikitext
        self.shelf = shelf
        self.language = language

    @property
    def has_unread(self) -> bool:
        """Whether a non-empty named argument has not been read. It might add words or change the result."""
        names = self._codes.keys() - self._texts.keys() - self._quoted
        return any(str(self._codes[name]).strip() for name in names if not name.isdecimal())

    def get(self, *names: str | int) -> str:
        """Return the rendered text of the first non-empty argument among ``names``, or ""."""
        for name in map(str, names):
            if name in self._codes and name not in self._texts:
                self._texts[name] = self._render(self._codes[name])
            if self._texts.get(name):
                return self._texts[name]
        return ""

    def source(self, name: str | int) -> str:
        """Return an argument's raw wikitext, without rendering it."""
        self._quoted.add(str(name))
        return str(self._codes.get(str(name), "")).strip()

    def numbered(self) -> list[str]:
        """Return the rendered, non-empty positional arguments in order."""
        # Sorting by length first puts "10" after "9".
        numbers = sorted(
            (name for name in self._codes if name.isdecimal()), key=lambda name: (len(name), name)
        )
        return [text for text in map(self.get, numbers) if text]

    def last(self) -> str:
        """Return the last non-empty positional argument, or "" if there is none."""
        return "".join(self.numbered()[-1:])


Expand = Callable[[Arguments], str | None]
"""A function that returns a template's marked text, or None if it cannot expand the template."""
