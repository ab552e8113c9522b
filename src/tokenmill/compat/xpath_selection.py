"""A cache for XPath expressions that test only an element's tag and attributes.

Deprecated: use ``lxml.etree.XPath``.
"""

from typing import Any

from tokenmill.base.deferred import lazy_pattern
from tokenmill.base.extras import optional
from tokenmill.data.text.caching import MAX_CACHED_CHARACTERS

_REGEXP = {"re": "http://exslt.org/regular-expressions"}
_ATTRIBUTE = lazy_pattern(r"@[\w-]+")
_MAX_CACHED = 100_000


class Selection:
    """Evaluates an XPath expression that tests only an element's tag and attributes, with a cache.

    Args:
        path: an expression ``.//*[…]`` that can match only elements with one of the attributes that it names.
    """

    def __init__(self, path: str) -> None:
        etree = optional("lxml.etree", "HTML extraction")
        names = sorted(set(_ATTRIBUTE.findall(path)))
        self.path = path
        self._names = [name[1:] for name in names]
        self._candidates = etree.XPath(f".//*[{' or '.join(names)}]")
        self._matches = etree.XPath(path.replace(".//*", "self::*", 1), namespaces=_REGEXP)
        self._cache: dict[tuple[str | None, ...], bool] = {}

    def __call__(self, tree: Any) -> list[Any]:
        """Return the matching elements in document order."""
        if len(self._cache) > _MAX_CACHED:
            self._cache.clear()
        names = self._names
        cached = self._cache
        selected = []
        for element in self._candidates(tree):
            key = (element.tag, *map(element.get, names))
            is_match = cached.get(key)
            if is_match is None:
                is_match = bool(self._matches(element))
                if sum(len(value) for value in key if value) <= MAX_CACHED_CHARACTERS:
                    cached[key] = is_match
            if is_match:
                selected.append(element)
        return selected
