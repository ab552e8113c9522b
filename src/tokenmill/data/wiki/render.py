"""Render a page's wikitext: parse it with mwparserfromhell, and turn the tree into marked text.

This module runs in the extraction process that the wiki reader starts. *Marked text* carries its structure in
the control characters of ``marks``, and ``layout`` turns it into the final text. A template that cannot be
expanded leaves a *hole*, and the sentence around it is later left out.
"""

import functools
import re
from collections.abc import Callable, Iterable, Iterator
from dataclasses import replace
from typing import Any

import orjson

from tokenmill.base.extras import optional
from tokenmill.data.wiki import marks
from tokenmill.data.wiki.arguments import Arguments
from tokenmill.data.wiki.layout import Article, ArticleWriter
from tokenmill.data.wiki.preprocess import preprocess, unescape
from tokenmill.data.wiki.site import WikiSite
from tokenmill.data.wiki.tables import TableCell, write_table
from tokenmill.data.wiki.templates import expand_template

Node = Any
"""A node of mwparserfromhell. That library is optional, so its types cannot be imported here."""
_BLOCK_TAGS = "p div center blockquote dl dt dd hr tr td th caption table poem ul ol li h1 h2 h3 h4 h5 h6"
_INLINE_TAGS = "b i u s em strong big small span font abbr cite dfn var del ins strike q mark bdi bdo data"
_INLINE_TAGS += " time ruby rb rt rp wbr tbody thead tfoot noinclude onlyinclude translate code tt kbd samp"
_TAGS = frozenset(f"{_BLOCK_TAGS} {_INLINE_TAGS} sup sub br ref".split())
"""The HTML tags that MediaWiki interprets. It shows any other tag as it is written."""
_BLOCKS = frozenset(_BLOCK_TAGS.split())
_UNPAIRED_TAG = re.compile(rf"</?({'|'.join(sorted(_TAGS))})(?:\s[^<>]*)?/?>", re.IGNORECASE)
_WRAPPERS = {"sup": marks.superscript, "sub": marks.subscript}
_WRAPPERS |= dict.fromkeys(("code", "tt", "kbd", "samp"), marks.inline_code)
_HIDDEN = re.compile(r"display\s*:\s*none|\b(?:navbox|noprint|sortkey|navigation-not-searchable)\b")
_INDENT = re.compile(r"\n[ \t]+")
_COUNTRY_CODE = re.compile(r"[A-Z]{3}")
_OPEN_ATTRIBUTES = re.compile(
    r"""^(?:(?:(?:col|row)span|style|class|v?align|bgcolor|width|scope) ?= ?(?:"[^"]*"|[#\w%]+);?\s*)+"""
)
"""Matches cell attributes that lack their closing bar, which a template such as ``yes`` would supply."""
_LANGUAGES_WITH_VARIANTS = ("zh", "gan", "wuu", "sr", "sh", "kk", "ku", "tg", "uz", "crh")
_VARIANTS = re.compile(r"-\{(?:([A-Za-z-]{1,8})\|)?([^{}\n]*)\}-")
_FIRST_VARIANT = re.compile(r"\s*[a-z]{2,3}(?:-[A-Za-z]+)?\s*:([^;]*)")


def wiki_extractor(options: frozenset[str]) -> Callable[[bytes], str]:
    """Return the function that the extraction process applies to each page.

    It takes JSON with a site and wikitext, and returns the JSON of an ``Article``.

    Raises:
        MissingExtraError: the parser is not installed.
    """
    _load_parser()

    def extract(request: bytes) -> str:
        page = orjson.loads(request)
        article = render_page(page["text"], WikiSite(**page["site"]))
        return orjson.dumps(article).decode()

    return extract


@functools.cache
def _load_parser() -> Any:
    return optional("mwparserfromhell", "reading MediaWiki dumps", "wikipedia")


def render_page(wikitext: str, site: WikiSite) -> Article:
    """Convert a page's wikitext to plain text, without its title."""
    shelf = marks.Shelf()
    layout = ArticleWriter(shelf)
    # An unpaired '' would make the parser give up on the table or template around it.
    tree = _load_parser().parse(preprocess(wikitext, shelf), skip_style_tags=True)
    renderer = _Renderer(site, shelf, layout)
    article = layout.write_article(_choose_variants(renderer.render(tree), site))
    return replace(article, shortened=sorted(renderer.shortened))


def _choose_variants(marked: str, site: WikiSite) -> str:
    """Replace each ``-{zh-hans:…;zh-hant:…}-``, a word in several scripts, by its first form."""

    def choose(match: re.Match[str]) -> str:
        if match[1] in ("H", "T", "-"):  # these flags only define conversion rules, and show nothing
            return ""
        first = _FIRST_VARIANT.match(match[2])
        return first[1].strip() if first else match[2]

    has_variants = site.language.partition("-")[0] in _LANGUAGES_WITH_VARIANTS
    return _VARIANTS.sub(choose, marked) if has_variants else marked


class _Renderer:
    """Converts the parsed nodes of one page to marked text."""

    def __init__(self, site: WikiSite, shelf: marks.Shelf, layout: ArticleWriter) -> None:
        self.shortened: set[str] = set()
        self._site = site
        self._shelf = shelf
        self._layout = layout
        self._list_signs = ""
        """The item signs of the HTML lists that enclose the current node."""
        self._table_depth = 0
        self._writers: dict[str, Callable[[Node], str]] = {
            "Text": self._write_text,
            "HTMLEntity": self._write_entity,
            "Heading": self._write_heading,
            "Wikilink": self._write_link,
            "ExternalLink": self._write_external_link,
            "Template": self._write_template,
            "Tag": self._write_tag,
            "Argument": lambda node: self.render(node.default),
            "Comment": lambda node: "",
        }

    def render(self, code: Node) -> str:
        """Return the marked text of a sequence of nodes, or "" for None."""
        if code is None:
            return ""
        return "".join([self._writers[type(node).__name__](node) for node in code.nodes])

    def _render_unindented(self, code: Node) -> str:
        """Render the wikitext inside a tag or a template's argument, and strip the indentation of its lines.

        At the top level of an article, an indented line is preformatted text. In nested wikitext it is not,
        so the indentation must not reach the article's text.
        """
        return _INDENT.sub("\n", self.render(code)).strip()

    def _write_text(self, node: Node) -> str:
        text: str = node.value
        return _UNPAIRED_TAG.sub(_write_unpaired, text) if "<" in text else text

    def _write_entity(self, node: Node) -> str:
        text = unescape(str(node))
        return self._shelf.put(marks.LITERAL, text) if text.isascii() else text

    def _write_heading(self, node: Node) -> str:
        title = self.render(node.title).replace("\n", " ")
        return f"\n{marks.HEADING}{node.level}{title}\n{marks.NOTHING}"

    def _write_link(self, node: Node) -> str:
        if self._site.is_hidden_link(str(node.title), has_label=node.text is not None):
            return marks.NOTHING
        label = self.render(node.text) or self.render(node.title).strip().removeprefix(":")
        return _protect_ends(label)

    def _write_external_link(self, node: Node) -> str:
        if not node.brackets:
            return self.render(node.url)
        return _protect_ends(self.render(node.title)) or marks.NOTHING

    def _write_template(self, node: Node) -> str:
        """Return a template's marked text, or a ``LOST`` placeholder (a hole) if it cannot be expanded."""
        written_name = str(node.name).replace(marks.NOTHING, "").strip()
        name = self._site.template_name(written_name)
        parsed_arguments = {str(param.name).strip(): param.value for param in node.params}
        if name.startswith("formatnum:"):
            return self.render(node.name).partition(":")[2].strip()
        if self._table_depth and not parsed_arguments and _COUNTRY_CODE.fullmatch(written_name):
            self.shortened.add(name)
            # The template shows a flag and a country's name. Without the code, the row would have no subject.
            return written_name
        arguments = Arguments(parsed_arguments, self._render_unindented, self._shelf, self._site.language)
        text, is_shortened = expand_template(name, arguments)
        if is_shortened:
            self.shortened.add(name)
        if text is not None:
            return _protect_ends(text) or marks.NOTHING
        lost_name = marks.CONTROL.sub("", name.partition(":")[0] or name)
        return self._shelf.put(marks.LOST, lost_name[:60])

    def _write_tag(self, node: Node) -> str:
        """Return the marked text of an HTML tag, or of wiki markup that the parser represents as a tag."""
        name = str(node.tag).strip().lower()
        if node.wiki_markup in ("*", "#", ";", ":"):
            return f"{marks.ITEM}{node.wiki_markup}"
        if name not in _TAGS:
            closing = "" if node.self_closing else f"</{node.closing_tag}>"
            return f"<{node.tag}{''.join(map(str, node.attributes))}>{self.render(node.contents)}{closing}"
        if name in ("rt", "rp") or _is_hidden(node):
            return marks.NOTHING
        if name == "br":
            return marks.BREAK
        if name in _BLOCKS:
            return self._write_block(name, node)
        text = self.render(node.contents)
        return _WRAPPERS[name](text.replace("\n", " ")) if name in _WRAPPERS else _protect_ends(text)

    def _write_block(self, name: str, node: Node) -> str:
        """Return the marked text of a block-level element, such as a table, a list or a paragraph."""
        if name == "table":
            self._table_depth += 1
            text = self._write_table(node)
            self._table_depth -= 1
        elif name in ("ul", "ol"):
            outer = self._list_signs
            self._list_signs += marks.ITEM + ("#" if name == "ol" else "*")
            text = re.sub(r"\n\n+", "\n", self._render_unindented(node.contents))
            self._list_signs = outer
        elif name == "li":
            item = f"\n{self._list_signs or marks.ITEM + '*'}{self._render_unindented(node.contents)}"
            # An item without an end tag is parsed as self-closing, and its text follows as other nodes.
            return item if node.self_closing else f"{item}\n"
        elif name == "poem":
            text = self._render_unindented(node.contents).replace("\n", f"{marks.BREAK}\n")
        else:
            text = self._render_unindented(node.contents)
        return f"\n\n{text}\n\n{marks.NOTHING}"

    def _write_table(self, table: Node) -> str:
        """Return a table's captions, then a placeholder for its Markdown or its cells as paragraphs."""
        above_table: list[str] = []
        rows: list[list[tuple[Node, str]]] = [[]]
        for name, node in _walk_table(table.contents.nodes):
            if name == "tr":
                rows.append([])
            elif name == "caption":
                above_table.append(self._render_unindented(node.contents).removeprefix("+").strip())
            elif name:
                rows[-1].append((node, self._render_unindented(node.contents)))
            else:  # browsers show what is outside the cells above the table
                above_table.append(self._writers[type(node).__name__](node).strip())
        contents = [_OPEN_ATTRIBUTES.sub("", marked) for row in rows for _, marked in row]
        # A table whose cells contain blocks or headings, or that holds no data, is written as plain
        # paragraphs.
        text = ""
        if not any(marks.BLOCK in marked or marks.HEADING in marked for marked in contents):
            text = write_table([[self._build_cell(*cell) for cell in row] for row in rows if row])
        if text:
            contents = [self._layout.put_table(text, contents)]
        return "\n\n".join(filter(None, [*above_table, *contents]))

    def _build_cell(self, node: Node, marked: str) -> TableCell:
        """Build a table cell from its node and its marked text."""
        attributes = " ".join([*map(str, node.attributes), *_OPEN_ATTRIBUTES.findall(marked)])
        return TableCell(
            self._layout.write_inline(_choose_variants(_OPEN_ATTRIBUTES.sub("", marked), self._site)),
            str(node.tag).lower() == "th",
            _read_span(attributes, "rowspan"),
            _read_span(attributes, "colspan"),
        )


def _protect_ends(text: str) -> str:
    """Protect the apostrophes and spaces at the ends of a text from merging with the markup around it."""
    if text.startswith(("'", " ", "|", "!")):
        text = marks.NOTHING + text
    return text + marks.NOTHING if text.endswith("'") else text


def _write_unpaired(tag: re.Match[str]) -> str:
    """Return the mark for a tag that the parser left as text: a line break for ``br`` and block tags."""
    name = tag[1].lower()
    return marks.BREAK if name == "br" or name in _BLOCKS else marks.NOTHING


def _walk_table(nodes: Iterable[Node]) -> Iterator[tuple[str, Node]]:
    """Yield (tag name, node) for a table's rows, cells and captions. Other nodes get the name ""."""
    for node in nodes:
        name = str(node.tag).lower() if type(node).__name__ == "Tag" else ""
        if name in ("tr", "tbody", "thead", "tfoot"):
            yield "tr", node
            if not _is_hidden(node):
                yield from _walk_table(node.contents.nodes)
        elif name == "td" and node.wiki_markup == "|" and _is_caption(node):
            yield "caption", node
        elif name in ("td", "th", "caption"):
            yield name, node
        else:
            yield "", node


def _is_caption(cell: Node) -> bool:
    """Return whether a cell is really a caption. The parser reads ``|+`` as a cell that starts with "+"."""
    first = cell.attributes[0] if cell.attributes else cell.contents
    return str(first).startswith("+")


def _read_attribute(node: Node, name: str) -> str:
    values = (str(attribute.value) for attribute in node.attributes if str(attribute.name).lower() == name)
    return next(values, "")


def _is_hidden(node: Node) -> bool:
    return any(_HIDDEN.search(_read_attribute(node, name)) for name in ("style", "class"))


def _read_span(attributes: str, name: str) -> int:
    match = re.search(rf"""{name}\s*=[\s"']*([0-9]{{1,5}})""", attributes, re.IGNORECASE)
    return max(1, int(match[1])) if match else 1
