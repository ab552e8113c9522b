"""Answer the attribute tests of trafilatura's XPath expressions once per page, by marking the elements.

trafilatura searches each page about twenty times with expressions that call back into Python for every
element. Here a single pass gives an element one extra attribute, a *mark*, for each expression whose
attribute tests it passes. The expression then tests the mark instead:

    .//*[self::div][re:test(@id, 'nav|menu') or @class='ad']     becomes     descendant::*[@MARK0][self::div]

The rest of an expression stays XPath, since trafilatura renames elements between its searches. Marks survive
a copy of the tree, and disappear with the other attributes when trafilatura clears those. It sets no
attribute that its expressions test until it has finished searching. A page cannot contain a mark of its own,
because the HTML parser writes the names of attributes in lower case.
"""

import re
from collections.abc import Callable, Iterator
from typing import Any

from lxml import etree

from tokenmill.data.text.caching import MAX_CACHED_CHARACTERS

_NAMESPACES = {"re": "http://exslt.org/regular-expressions"}
_MAX_CACHED = 50_000
"""Number of values of one attribute whose results are cached."""
_EXPRESSION = re.compile(
    r"""\s* (?P<open>\(?) \.//\*
        (?P<tags> \[ self::\w+ (?:\s+or\s+self::\w+)* \] )?
        \[ (?P<tests> (?: [^]['] | '[^']*' )+ ) \]
        (?P<rest> .*? ) \s*""",
    re.VERBOSE | re.DOTALL,
)
_OR = re.compile(r"\s+or\s+(?=(?:[^']*'[^']*')*[^']*\Z)")
"""Matches an ``or`` outside quotes."""
_GUARDED_TEST = re.compile(
    r"\((@[a-z-]+) and (re:test\(\1, '[^']*'(?:, 'i')?\))\)"
    r"|\(\((@[a-z-]+) or (@[a-z-]+)\) and (re:test\(\3\|\4, '[^']*'\))\)"
)
"""Matches a test with a check that its attribute exists, which no test that is translated needs."""
_POSITION = re.compile(r"\[\s*\d|position\(|last\(")

_NAMES = r"(?P<names>@[a-z-]+(?:\|@[a-z-]+)?)"
_TEXT = r"'(?P<text>[^']*)'"
_Test = Callable[[str], object]
"""A test of an attribute's value, which returns a true value if the test passes."""


def _build_translated_test(text: str, old: str, new: str) -> _Test:
    """Build the test whether a value contains ``text`` after its letters ``old`` are replaced by ``new``."""
    table = dict(zip(old, new, strict=True))
    if len(table) < len(old) or not table.keys().isdisjoint(text):
        raise ValueError(old)
    spellings = (letter + "".join(key for key in table if table[key] == letter) for letter in text)
    return re.compile("".join(f"[{re.escape(letters)}]" for letters in spellings)).search


_TEST_FORMS: dict[str, Callable[..., _Test]] = {
    rf"re:test\({_NAMES}, {_TEXT}\)": lambda text: re.compile(text).search,
    rf"re:test\({_NAMES}, {_TEXT}, 'i'\)": lambda text: re.compile(text, re.IGNORECASE).search,
    rf"contains\({_NAMES}, {_TEXT}\)": lambda text: re.compile(re.escape(text)).search,
    rf"contains\(translate\({_NAMES}, '(?P<old>\w+)', ?'(?P<new>\w+)'\), {_TEXT}\)": _build_translated_test,
    rf"starts-with\({_NAMES}, {_TEXT}\)": lambda text: re.compile(re.escape(text)).match,
    rf"(?P<names>@[a-z-]+)={_TEXT}": lambda text: text.__eq__,
}
"""The known forms of an attribute test in XPath, each with a function that builds the test in Python."""


class UnknownExpressionError(ValueError):
    """An XPath expression tests attributes in a way that has no translation to marks."""


def _parse_test(source: str) -> tuple[list[str], _Test]:
    """Return the names of the attributes that a test reads, and the test of the value.

    With two names, as in ``@id|@class``, XPath reads the attribute that comes first in the element.
    """
    if re.fullmatch(r"@[a-z-]+", source):
        return [source[1:]], lambda value: True
    for form, build in _TEST_FORMS.items():
        match = re.fullmatch(form, source)
        if match is None:
            continue
        arguments = match.groupdict()
        names = arguments.pop("names").replace("@", "").split("|")
        try:
            test = build(**arguments)
        except (ValueError, re.error):
            break
        if test(""):  # XPath reads a missing attribute as empty, so elements without it would need a mark
            break
        return names, test
    raise UnknownExpressionError(source)


class _Attribute(dict[str, int]):
    """Maps the values of one attribute to the tests that they pass, with one bit for each test."""

    def __init__(self) -> None:
        self.tests: list[tuple[int, _Test]] = []
        self.mask = 0
        """The bits of all tests that read this attribute."""

    def __missing__(self, value: str) -> int:
        passed = 0
        for bit, test in self.tests:
            if test(value):
                passed |= bit
        if len(self) >= _MAX_CACHED:
            self.clear()
        if len(value) <= MAX_CACHED_CHARACTERS:
            self[value] = passed
        return passed


class Marks:
    """Translates XPath expressions, and marks the elements of a page for them."""

    def __init__(self) -> None:
        self._attributes: dict[str, _Attribute] = {}
        self._masks: dict[str, int] = {}  # the bits of the tests of each mark
        self._num_tests = 0
        self._present: set[str] = set()  # the marks that occur in the current page

    def translate(self, path: str) -> Callable[[Any], Any]:
        """Return a function that finds the same elements as an XPath expression, in the page marked last.

        Raises:
            UnknownExpressionError: the expression has none of the forms that trafilatura is known to use.
        """
        parts = _EXPRESSION.fullmatch(path)
        if parts is None:
            raise UnknownExpressionError(path)
        unguarded = _GUARDED_TEST.sub(r"\2\5", parts["tests"].strip())
        tests = [_parse_test(source) for source in _OR.split(unguarded)]
        mark = self._add_mark(tests)
        # `descendant::*` is faster than `.//*`, but counts positions in the page instead of in the parent.
        counts_siblings = _POSITION.search(parts["rest"]) and not parts["rest"].startswith(")")
        axis = ".//*" if counts_siblings else "descendant::*"
        marked_path = f"{parts['open']}{axis}[@{mark}]{parts['tags'] or ''}{parts['rest']}"
        find: Callable[[Any], Any] = etree.XPath(marked_path, namespaces=_NAMESPACES)
        if "|" in re.sub("'[^']*'", "", parts["rest"]):  # a union also finds elements without the mark
            return find
        return lambda tree: find(tree) if mark in self._present else []

    def _add_mark(self, tests: list[tuple[list[str], _Test]]) -> str:
        """Register a mark for the elements that pass any of the tests, and return its name."""
        mark = f"MARK{len(self._masks)}"
        self._masks[mark] = 0
        for names, test in tests:
            bit = 1 << self._num_tests
            self._num_tests += 1
            self._masks[mark] |= bit
            for name in names:
                attribute = self._attributes.setdefault(name, _Attribute())
                attribute.tests.append((bit, test))
                attribute.mask |= bit
                attribute.clear()
        return mark

    def add_to(self, tree: Any) -> None:
        """Mark the elements of a page."""
        self._present.clear()
        for element, passed in self._test_elements(tree):
            for mark, mask in self._masks.items():
                if passed & mask:
                    element.set(mark, "")
                    self._present.add(mark)

    def _test_elements(self, tree: Any) -> Iterator[tuple[Any, int]]:
        """Yield each element that passes any test, with the bits of the tests that it passes."""
        attributes = self._attributes
        for element in tree.iter("*"):
            passed = 0
            answered = 0  # the tests of two attributes, such as `@id|@class`, read only the first one
            for name in element.keys():  # noqa: SIM118 - an element iterates over its children
                if name in attributes:
                    attribute = attributes[name]
                    passed |= attribute[element.get(name)] & ~answered
                    answered |= attribute.mask
            if passed:
                yield element, passed

    def remove_from(self, tree: Any) -> None:
        """Remove all marks from a page."""
        etree.strip_attributes(tree, *self._present)
