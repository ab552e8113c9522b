"""Prepare wikitext for the parser, as MediaWiki's preprocessor does.

``render`` calls ``preprocess`` before it parses a page. Comments and extension tags end at the first closing
tag, whatever they contain. Taking them out first hides their braces and bars from the parser. It also saves
the parser from reading the references, which are a third of an article.
"""

import html
import re

from tokenmill.data.extraction.fast.inline import fence_for
from tokenmill.data.wiki import marks

# Extension tags by treatment: dropped silently, dropped and recorded as lost, or kept verbatim.
_UNWANTED = "ref references gallery imagemap includeonly templatestyles templatedata indicator inputbox"
_UNWANTED += " categorytree section mapframe maplink"
_UNWRITABLE = "timeline graph score hiero"
_VERBATIM = "nowiki pre source syntaxhighlight math chem ce"
_OPENING = re.compile(
    rf"<!--|<({'|'.join(f'{_UNWANTED} {_UNWRITABLE} {_VERBATIM}'.split())})(\s[^<>]*|/)?>", re.IGNORECASE
)
_NOWIKI = re.compile(r"</?nowiki\s*/?>", re.IGNORECASE)
_ENTITY = re.compile(r"&#?\w{1,32};")
_BARE_SIGN = re.compile(r"(\\.)|([%$])")
_TABLE_LINE = re.compile(
    r"^(?:(?P<open>[: \t]*\{\|)|(?P<close>[ \t]*\|\}(?!\}))|(?P<row>\|-+(?=[ \t]|$))|(?P<heading>==)"
    r"|(?P<end>\{\{(?:[\w -]{0,30}[ -])?[Ee]nd(?: box)?\}\}))",
    re.MULTILINE,
)
_LIST_OR_TABLE_TAG = re.compile(r"<(/?)(table|tr|td|th|ul|ol|li)(?:\s[^<>]*)?>", re.IGNORECASE)
_ENDED_BY = {
    "li": ("li", "/ul", "/ol"),
    "td": ("td", "th", "tr", "/tr", "/table"),
    "th": ("td", "th", "tr", "/tr", "/table"),
    "tr": ("tr", "/table"),
}
"""For each element, the tags that imply its end tag."""


def preprocess(text: str, shelf: marks.Shelf) -> str:
    """Return wikitext without comments and references, and with placeholders for formulas and code."""
    text = marks.CONTROL.sub("", text)
    text = _replace_tags(text, shelf)
    text = _supply_end_tags(text)
    return _balance_tables(text)


def unescape(text: str) -> str:
    """Resolve character references. Unlike in HTML, they must end with a semicolon."""
    return marks.CONTROL.sub("", _ENTITY.sub(lambda match: html.unescape(match[0]), text))


def write_tex(source: str) -> str:
    """Return a formula as one line of TeX, escaping the bare ``%`` and ``$`` that MediaWiki allows."""
    tex = _BARE_SIGN.sub(lambda match: match[1] or f"\\{match[2]}", " ".join(source.split()))
    # An unpaired backslash at the end was an escaped space. It would now escape the closing dollar sign.
    num_backslashes = len(tex) - len(tex.rstrip("\\"))
    return tex[:-1].rstrip() if num_backslashes % 2 else tex


def write_listing(code: str) -> str:
    """Return code as a fenced Markdown block."""
    code = "\n".join(line.rstrip() for line in code.split("\n")).strip("\n")
    fence = fence_for(code, 3)
    return f"{fence}\n{code}\n{fence}"


def _replace_tags(text: str, shelf: marks.Shelf) -> str:
    """Remove comments, and replace each extension tag and its content with a placeholder or a mark."""
    parts = []
    position = 0
    # Remember the tags that are never closed. Searching for their end again would take quadratic time.
    unclosed: set[str] = set()
    while opening := _OPENING.search(text, position):
        parts.append(text[position : opening.start()])
        position = opening.end()
        if not opening[1]:
            position = _skip_comment(text, opening.start())
            continue
        name = opening[1].lower()
        attributes = opening[2] or ""
        closing = None
        if not attributes.endswith("/") and name not in unclosed:
            closing = re.compile(rf"</{name}\s*>", re.IGNORECASE).search(text, position)
            if not closing:
                unclosed.add(name)
        if closing:
            parts.append(_write_tag(name, attributes.lower(), text[position : closing.start()], shelf))
            position = closing.end()
        else:
            parts.append(marks.NOTHING)
    return "".join([*parts, text[position:]])


def _skip_comment(text: str, start: int) -> int:
    """Return the end of the comment at ``start``, including its line end if it fills a whole line."""
    end = text.find("-->", start)
    if end < 0:
        return len(text)
    end += len("-->")
    return end + 1 if text.endswith("\n", 0, start) and text.startswith("\n", end) else end


def _write_tag(name: str, attributes: str, content: str, shelf: marks.Shelf) -> str:
    """Return the marked text that replaces an extension tag and its content."""
    if name in _UNWRITABLE.split():
        return shelf.put(marks.LOST, f"<{name}>")
    if name == "nowiki":
        return shelf.put(marks.LITERAL, unescape(content).replace("\n", " "))
    if name not in _VERBATIM.split() or not content.strip():
        return marks.NOTHING
    if name in ("math", "chem", "ce"):
        return _write_formula(name, attributes, content, shelf)
    code = unescape(_NOWIKI.sub("", content)) if name == "pre" else content
    if name != "pre" and re.search(r"\binline\b|enclose\W+none", attributes):
        return marks.inline_code(shelf.put(marks.LITERAL, " ".join(code.split())))
    return shelf.put(marks.BLOCK, write_listing(code))


def _write_formula(name: str, attributes: str, content: str, shelf: marks.Shelf) -> str:
    """Return a placeholder for a mathematical or chemical formula, on its own line if it is a block."""
    tex = write_tex(content) if name == "math" else f"\\ce{{{write_tex(content)}}}"
    if not tex:
        return marks.NOTHING
    placeholder = shelf.put(marks.FORMULA, tex)
    return f"{marks.BREAK}{placeholder}{marks.BREAK}" if "block" in attributes else placeholder


def _supply_end_tags(text: str) -> str:
    """Insert the end tags of list items, cells and rows, which HTML may omit but the parser requires."""
    open_names: list[str] = []

    def supply(tag: re.Match[str]) -> str:
        name = tag[2].lower()
        ends = ""
        while open_names and tag[1] + name in _ENDED_BY.get(open_names[-1], ()):
            ends += f"</{open_names.pop()}>"
        if not tag[1]:
            open_names.append(name)
        elif open_names[-1:] == [name]:
            open_names.pop()
        return ends + tag[0]

    return _LIST_OR_TABLE_TAG.sub(supply, text)


def _balance_tables(text: str) -> str:
    """Insert the starts and ends of tables that a template would supply, or that an editor forgot."""
    if "{|" not in text and "\n|}" not in text:
        return text
    parts: list[str] = []
    position = 0
    depth = 0
    first_row: int | None = None  # index of the part that is the first row outside any table
    for line in _TABLE_LINE.finditer(text):
        parts += [text[position : line.start()], line[0]]
        position = line.end()
        kind = line.lastgroup
        if kind == "open":
            parts[-1] = "{|"  # the parser does not recognize indented tables
            depth += 1
        elif kind in ("close", "end") and depth:
            parts[-1] = "|}"
            depth -= 1
        elif kind == "close" and first_row is not None:
            parts[first_row] = "{|\n|-"
        # Remember where a run of rows outside any table begins. A later "|}" opens a table there.
        if kind != "row":
            first_row = None
        elif not depth and first_row is None:
            first_row = len(parts) - 1
    return "".join([*parts, text[position:], "\n|}" * depth])
