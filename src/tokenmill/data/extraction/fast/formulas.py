"""Rewrite a page's formulas as ``$TeX$``, from MathJax scripts, the ``alt`` of images and MathML.

``scan`` calls this module for pages that have such tags, so that the formulas become ordinary text.
"""

import html
import re
from collections.abc import Sequence

from tokenmill.base.deferred import lazy_pattern
from tokenmill.data.extraction.fast.attributes import parse_attributes, unescape
from tokenmill.data.extraction.fast.mathml import mathml_to_tex

_SCRIPT_END = lazy_pattern(rb"</script\s*>", re.IGNORECASE)
_MATH_END = lazy_pattern(rb"</(?:m:|mml:)?math\s*>", re.IGNORECASE)
_ANNOTATION = lazy_pattern(
    r"annotation(?:\s[^<>]{0,60}tex(?!t)[^<>]{0,60})?>(\s*[^<\s][^<]*)</", re.IGNORECASE
)
_ONLY_TAGS = lazy_pattern(rb"(?:\s|<[^<>]*>)*")
_COMMENT = lazy_pattern(r"(?<!\\)%[^\n%]*\n|%?\s?<!\[CDATA\[|%?\]\]>")
_NO_FORMULA = lazy_pattern(r"\.(?:png|gif|jpe?g|svg)$|^(?=.*[a-z]{4}(?![a-z(]))[^\\^_=+<>{]*$")
"""Matches an ``alt`` text that is a file name or a description in words, and so not a formula."""
_WIKI_WRAPPER = lazy_pattern(rb"<(span|div)\s[^<>]{0,80}mwe-math-mathml[^<>]{0,200}>")
"""Matches the element in which Wikipedia hides its MathML.

Wikipedia shows an image instead, which may have no ``alt`` or may be loaded by a script.
"""
_WRAPPERS = (
    ("$$", "$$"),
    ("\\[", "\\]"),
    ("$", "$"),
    ("\\(", "\\)"),
    ("{\\displaystyle", "}"),
    ("{\\textstyle", "}"),
)


def write_formulas(page: bytes, tags: Sequence[Sequence[int]]) -> bytes:
    """Return a page with its formulas as text.

    Args:
        page: in UTF-8.
        tags: start and end of each tag that may begin a formula, in order.
    """
    parts: list[bytes] = []
    copied_until = 0
    previous_tex = ""
    is_revealed = 0  # not 0 if the previous formula was in Wikipedia's hidden MathML element
    next_starts = [start for start, _ in tags[1:]] + [len(page)]
    for (start, tag_end), limit in zip(tags, next_starts, strict=True):
        source, is_display, end = _read_formula(page, start, tag_end, limit)
        tex = _tidy(source)
        if not tex:
            continue
        # The same formula may follow its MathML again as an image or a script. Keep only one of the two.
        if (
            tex == previous_tex
            and _ONLY_TAGS.fullmatch(page, copied_until, start)
            and _is_fallback(page, copied_until, start)
        ):
            if is_revealed:
                continue
            is_display |= parts.pop().startswith(b"$$")
        delimiter = "$$" if is_display or source.lstrip().startswith(("$$", "\\[")) else "$"
        # Strip the attributes of Wikipedia's wrapper, so that the formula in it is no longer hidden.
        before, is_revealed = _WIKI_WRAPPER.subn(rb"<\1>", page[copied_until:start])
        parts += [before, html.escape(f"{delimiter}{tex}{delimiter}", quote=False).encode(errors="replace")]
        copied_until = end
        previous_tex = tex
    return b"".join([*parts, page[copied_until:]])


def _is_fallback(page: bytes, end: int, start: int) -> bool:
    """Return whether MathML is followed by another form, which a browser shows in its place."""
    return page.endswith(b"math>", 0, end) and page.startswith((b"<img", b"<script"), start)


def _read_formula(page: bytes, start: int, tag_end: int, limit: int) -> tuple[str, bool, int]:
    """Return a formula's source, whether it is a display formula, and its end offset in the page.

    The source is empty if the tag holds no formula.
    """
    # The tag's opening, such as `<img`, is parsed as if it were an attribute.
    attributes = parse_attributes(page[start:tag_end])
    if "<img" in attributes:
        alt = attributes.get("alt", "")
        return "" if _NO_FORMULA.search(alt) else alt, "display" in attributes.get("class", ""), tag_end
    is_script = "<script" in attributes
    end_pattern = _SCRIPT_END if is_script else _MATH_END
    end = end_pattern.search(page, tag_end, limit)
    if not end:
        return "", False, tag_end
    content = page[tag_end : end.start()].decode(errors="replace")
    kind = attributes.get("type", "")
    if is_script and "mml" not in kind:
        return content, "display" in kind, end.end()
    # For MathML, prefer the TeX that the author supplied. Convert the markup if there is none.
    annotation = _ANNOTATION.search(content)
    source = unescape(annotation[1]) if annotation else attributes.get("alttext", "")
    if not source.strip() or (not annotation and _NO_FORMULA.search(source)):
        source = mathml_to_tex(content)
    return source, attributes.get("display") == "block", end.end()


def _tidy(source: str) -> str:
    """Return TeX on one line, without its delimiters and comments.

    A comment would otherwise swallow the rest of the line.
    """
    tex = " ".join(_COMMENT.sub(" ", source).split())
    for opening, closing in _WRAPPERS:
        if tex.startswith(opening) and tex.endswith(closing) and _is_balanced(tex[1:-1]):
            tex = tex[len(opening) : -len(closing)].strip()
    return tex


def _is_balanced(tex: str) -> bool:
    depth = 0
    for brace in re.findall(r"(?<!\\)[{}]", tex):
        depth += 1 if brace == "{" else -1
        if depth < 0:
            return False
    return True
