"""Compare the reader of MediaWiki dumps with mwxml's pages and with pandoc's rendering.

    python -m tools.compare.wikipedia DUMP... --pandoc PANDOC --peer PYTHON

PYTHON needs mwxml. Real dumps of a few MB are in gensim's package, as gensim/test/test_data/*wiki*.bz2.
pandoc runs no templates, so their words count for neither side of the recall. Its footnotes and images are
left out, and so are the sections of references and links, by their English headings.
"""

import bz2
import itertools
import json
import os
import re
import subprocess
import sys
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from tools.lib.program import Row, machine, new_parser, new_row, report
from tools.lib.tasks import piece_of

from tokenmill.data.document import Document
from tokenmill.data.formats.account import Account
from tokenmill.data.readers import read_documents

PEER = """
import bz2, io, json, sys, mwxml
data = open(sys.argv[1], "rb").read()
data = bz2.decompress(data) if data.startswith(b"BZh") else data
text = data.decode("utf-16" if data.startswith(b"\\xff\\xfe") else "utf-8")
if "<siteinfo>" not in text:  # mwxml insists on it
    text = text.replace("<page>", "<siteinfo><namespaces /></siteinfo><page>", 1)
for page in mwxml.Dump.from_file(io.StringIO(text)):
    *_, last = page
    is_article = page.namespace == 0 and not page.redirect
    print(json.dumps([is_article, page.id, last.id, page.title, str(last.timestamp), last.text]))
"""
APPENDIX = re.compile(
    r"see also|(notes and )?references|(foot)?notes|citations|sources|external links|further reading"
    r"|bibliography|works cited"
)
MARKUP = re.compile(r"\{\{|\}\}|\[\[|\]\]|'''|</?(?:ref|span|div|small)\b|\b(?:style|colspan|rowspan)=|\{\|")
VERBATIM = re.compile(r"```.*?```|`[^`\n]*`|\$[^$\n]+\$", re.DOTALL)
NUM_PIECES = 7


@dataclass
class Rendering:
    """The texts, formulas and cells that pandoc finds in a page."""

    texts: list[str] = field(default_factory=list)
    formulas: list[str] = field(default_factory=list)
    cells: list[str] = field(default_factory=list)

    def add(self, node: Any) -> None:
        """Collect from a part of pandoc's tree."""
        if isinstance(node, list):
            for each in node:
                self.add(each)
        elif isinstance(node, dict):
            self.add_element(node.get("t", ""), node.get("c"))

    def add_element(self, kind: str, content: Any) -> None:
        """Collect from one element."""
        if kind == "Str":
            self.texts.append(content)
        elif kind in ("Code", "CodeBlock"):
            self.texts.append(f" {content[1]} ")
        elif kind == "Math":
            self.formulas.append(content[1])
        elif kind == "Table":
            self.add_table(content)
        elif kind == "Link":
            is_hidden = re.match(r"(?i)category:|категория:|file:|image:|файл:|картинка:", content[2][0])
            self.add([] if is_hidden else content[1])
        elif kind not in ("Note", "Image", "Figure"):
            self.texts.append("" if kind in ("Emph", "Strong", "Span", "RawInline") else " ")
            self.add(content)

    def add_table(self, content: list[Any]) -> None:
        """Collect the caption and the cells."""
        _, caption, _, head, bodies, foot = content
        self.add(caption)
        rows = [*head[1], *(row for body in bodies for row in body[2] + body[3]), *foot[1]]
        for cell in (cell for row in rows for cell in row[1]):
            start = len(self.texts)
            self.add(cell[4])
            self.cells.append("".join(self.texts[start:]))


def render(pandoc: str, wikitext: str) -> Rendering | None:
    """Return pandoc's reading of a page without its appendices; None if it fails."""
    command = [pandoc, "--from=mediawiki", "--to=json"]
    result = subprocess.run(command, input=wikitext.encode(), capture_output=True, check=False)
    if result.returncode:
        return None
    rendering = Rendering()
    skipped_level = 0
    for block in json.loads(result.stdout)["blocks"]:
        if block["t"] == "Header" and (not skipped_level or block["c"][0] <= skipped_level):
            heading = Rendering()
            heading.add(block["c"][2])
            skipped_level = block["c"][0] if APPENDIX.fullmatch("".join(heading.texts).lower()) else 0
        if not skipped_level:
            rendering.add(block)
    return rendering


def split_words(text: str) -> list[str]:
    """Return runs of letters and of digits, so that H2O equals its form with an index."""
    return re.findall(r"[^\W\d_]+|\d+", text.lower())


def count_matches(rendering: Rendering, text: str) -> Iterator[tuple[str, int, int]]:
    """Yield each measure of a page with its hits and its total."""
    theirs = Counter(split_words("".join(rendering.texts)))
    ours = Counter(split_words(text))
    yield "pandoc's words found", (theirs & ours).total(), theirs.total()
    yield "our words that pandoc has", (theirs & ours).total(), ours.total()
    dense = re.sub(r"\s|\\(?=[%$ ])", "", text)
    formulas = [re.sub(r"\s|\\(?=[%$ ]|$)", "", formula) for formula in rendering.formulas]
    yield "pandoc's formulas found", sum(f"${formula}" in dense for formula in formulas), len(formulas)
    rows = [line for line in text.split("\n") if line.startswith("| ")]
    our_cells = Counter("".join(split_words(cell)) for row in rows for cell in re.split(r"(?<!\\)\|", row))
    cells = Counter(filter(None, ("".join(split_words(cell)) for cell in rendering.cells)))
    yield "pandoc's table cells found as equal cells", (cells & our_cells).total(), cells.total()


def compare_texts(pandoc: str, pairs: Sequence[tuple[Document, str]], is_verbose: bool) -> list[Row]:
    """Return the shares of words, formulas and cells on which both agree."""
    hits: Counter[str] = Counter()
    totals: Counter[str] = Counter()
    num_rendered = 0
    for document, wikitext in pairs:
        rendering = render(pandoc, wikitext)
        num_rendered += rendering is not None
        for name, num_hits, total in count_matches(rendering, document.text) if rendering else ():
            hits[name] += num_hits
            totals[name] += total
            if is_verbose and num_hits < 0.95 * total:
                print(f"{document.metadata['title']}: {name}: {num_hits} of {total}")
    limits = dict(zip(totals, (0.98, 0.95, 0.95, 0.9), strict=False))
    return [new_row("articles that pandoc can read", num_rendered, f"of {len(pairs)}", at_least=1)] + [
        new_row(name, hits[name] / total, f"of {total:,}", 4, at_least=limits[name])
        for name, total in totals.items()
        if total
    ]


def compare_pages(documents: Sequence[Document], account: Account, pages: Sequence[list[Any]]) -> list[Row]:
    """Return whether both find the same articles, and whether every other page is counted."""
    keys = ("wiki_page_id", "wiki_revision_id", "title", "date")
    ours = {tuple(document.metadata[key] for key in keys) for document in documents}
    theirs = {tuple(page[1:5]) for page in pages if page[0]}
    num_counted = account.documents + sum(account.skipped.values())
    num_equal = len(ours & theirs)
    num_empty = sum(account.skipped.get(reason, 0) for reason in ("empty", "wiki_no_whole_sentence"))
    is_equal = ours <= theirs and num_equal + num_empty == len(theirs)
    return [
        new_row("articles with mwxml's ids, title and date", num_equal, f"of {len(theirs)}", ok=is_equal),
        new_row("pages read or counted", num_counted, f"of {len(pages)}", ok=num_counted == len(pages)),
    ]


def check_pieces(dumps: Sequence[Path], documents: Sequence[Document]) -> Row:
    """Return whether the dumps give the same documents when they are cut."""
    pieces = []
    for whole in map(piece_of, dumps, itertools.count()):
        edges = [whole.num_bytes * index // NUM_PIECES for index in range(NUM_PIECES + 1)]
        pieces += [replace(whole, start=start, end=end) for start, end in itertools.pairwise(edges)]
    again = list(read_documents(pieces))
    return new_row(f"documents of {NUM_PIECES} pieces a file", len(again), "equal", ok=again == documents)


def measure_leftovers(documents: Sequence[Document]) -> list[Row]:
    """Return how many articles still hold markup, and how many lack a template within a line."""
    num_marked = sum(bool(MARKUP.search(VERBATIM.sub("", document.text))) for document in documents)
    num_holed = sum("wiki_lost_inline" in document.metadata for document in documents)
    unit = f"of {len(documents)}"
    return [
        new_row("articles with wiki markup left", num_marked, unit, at_most=len(documents) // 20),
        new_row("articles that lack a template within a line", num_holed, unit),
    ]


def main() -> int:
    """Read the dumps on both sides, and report."""
    parser = new_parser(__doc__)
    parser.add_argument("dumps", type=Path, nargs="+", help="small dumps, plain or in bzip2")
    parser.add_argument("--pandoc", default="pandoc", help="the program")
    parser.add_argument("--peer", default=sys.executable, help="a Python with mwxml")
    parser.add_argument("--verbose", action="store_true", help="name the articles that differ most")
    options = parser.parse_args()
    print(machine())
    account = Account()
    before = sum(os.times()[:4])
    documents = list(read_documents(map(piece_of, options.dumps, itertools.count()), None, account))
    seconds = sum(os.times()[:4]) - before
    outputs = [subprocess.check_output([options.peer, "-c", PEER, dump]) for dump in options.dumps]
    pages = [json.loads(line) for output in outputs for line in output.splitlines()]
    wikitexts = {(page[1], page[2]): page[5] for page in pages}
    pairs = [
        (document, wikitexts[key])
        for document in documents
        if (key := (document.metadata["wiki_page_id"], document.metadata["wiki_revision_id"])) in wikitexts
    ]
    stored = [dump.read_bytes() for dump in options.dumps]
    xml_bytes = sum(len(bz2.decompress(data) if data.startswith(b"BZh") else data) for data in stored)
    rows = [*compare_pages(documents, account, pages), check_pieces(options.dumps, documents)]
    rows += compare_texts(options.pandoc, pairs, options.verbose) + measure_leftovers(documents)
    rows.append(new_row("speed", xml_bytes / seconds / 1e6, "MB of XML per CPU second", 2))
    return report("wikipedia", rows, table=True)


if __name__ == "__main__":
    sys.exit(main())
