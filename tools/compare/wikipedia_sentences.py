"""Count the kept sentences that lack words of Wikipedia's own rendering, from HTML and from wikitext.

    python -m tools.compare.wikipedia_sentences FOLDER

FOLDER has a folder for each language, such as fr. In it, NAME.html is a rendered article, and NAME.wiki its
wikitext if that is known. NAME.txt may stand for the HTML, with a rendered paragraph a line. On GitHub:

    fr  tests/wikipedia_{code,html,dumphtml} of OpenLLM-France/wikiplaintext
    de  HTML in wikimedia/wikimedia-page-library, wikimedia/mediawiki-services-mobileapps,
        lemire/unicode_lipsum and Goldziher/kreuzberg; wikitext in dbpedia/extraction-framework
    ja  HTML in the first and third of these, and paragraphs in JSQuAD of yahoojapan/JGLUE; wikitext in
        yohasebe/wp2txt, and in jawiki-country.json.gz of the "NLP 100 Exercise"

The sentences are those of paragraphs outside tables and boxes, without formulas. Footnote marks, requests
to editors and links to other languages are not their words. Only letters and digits are compared. A sentence
is whole if our text has all of them in order, lacks words if one of our sentences is only a part of it or
resembles it, and is left out otherwise.

The rendering is read without our extractor, but both leave out what the page marks as a footnote, a box,
hidden or "noprint". So words that are lost by these marks do not show, nor do those of lists and tables.

The wikitext may be of another revision. So a sentence counts for that route only if the wikitext has it
letter by letter, with anything in place of each template. The reader has no part in that choice.
"""

import difflib
import json
import re
import sys
import tempfile
import unicodedata
from collections import Counter
from collections.abc import Iterator, Sequence
from pathlib import Path
from xml.sax.saxutils import escape

import lxml.html
import mwparserfromhell
from tools.lib.program import Row, machine, new_parser, new_row, report
from tools.lib.tasks import piece_of

from tokenmill.data.readers import ReaderConfig, read_documents

NO_WORDS = (
    "//table | //figure | //style | //rt | //rp | //sup[contains(., '[') or contains(@class, 'reference')]"
    " | //*[contains(translate(@style, ' ', ''), 'display:none') or contains(@class, 'indicateur-langue')]"
    " | //*[contains(@class, 'noprint') or contains(@class, 'infobox') or contains(@class, 'bandeau')]"
    " | //*[contains(@class, 'gallery') or contains(@class, 'thumb') or contains(@class, 'references')]"
    " | //span[contains(@class, 'mw-ref')]"
)
SENTENCE_END = re.compile(r"(?<=[.!?])\s+|(?<=。)|\n")
NO_WIKITEXT = re.compile(r"<!--.*?-->|<ref[^<>]*/>|<ref\b.*?</ref>|'{2,}", re.DOTALL)
TEMPLATE = "\ue000"
MIN_LETTERS = 12
"""Shorter pieces, as between two abbreviations, would be found anywhere."""
MIN_RESEMBLANCE = 0.8


def keep_letters(text: str) -> str:
    """Return the letters and digits of a text, in lower case."""
    return re.sub(r"[\W_]", "", unicodedata.normalize("NFKC", text.replace("°", "o")).lower())


def split(text: str) -> dict[str, str]:
    """Return the sentences of a text by their letters."""
    sentences = {keep_letters(each): each for each in SENTENCE_END.split(text)}
    return {letters: each for letters, each in sentences.items() if len(letters) >= MIN_LETTERS}


def read_rendering(path: Path) -> tuple[dict[str, str], set[str]]:
    """Return the sentences of a rendered article's paragraphs, and the letters of all its sentences."""
    if path.suffix == ".txt":
        sentences = split(path.read_text())
        return sentences, set(sentences)
    root = lxml.html.document_fromstring(path.read_text())
    for element in root.find_class("mw-editsection") + root.xpath("//p[.//math] | " + NO_WORDS):
        element.drop_tree()
    for element in root.iter():
        element.text = (element.text or "").replace("\n", " ") if isinstance(element.tag, str) else ""
        is_line = element.tag in ("br", "p", "li", "dd", "dt", "h2", "h3", "h4", "h5", "div")
        element.tail = ("\n" if is_line else "") + (element.tail or "").replace("\n", " ")
    return split("\n".join(each.text_content() for each in root.iter("p"))), set(split(root.text_content()))


def select_unchanged(sentences: dict[str, str], wikitext: str) -> dict[str, str]:
    """Return the sentences that the wikitext has, whatever its templates write."""
    code = mwparserfromhell.parse(NO_WIKITEXT.sub("", wikitext))
    for template in code.filter_templates():
        template.__dict__["__strip__"] = lambda **options: TEMPLATE
    plain = set()
    patterns = []
    for each in SENTENCE_END.split(code.strip_code()):
        parts = list(map(keep_letters, each.split(TEMPLATE)))
        if len(parts) == 1:
            plain.add(parts[0])
        elif len("".join(parts)) >= MIN_LETTERS:
            patterns.append(parts[0] + "".join(f"(?>.*?{part})" for part in parts[1:-1]) + ".*" + parts[-1])
    pattern = re.compile("|".join(patterns))
    return {key: each for key, each in sentences.items() if key in plain or pattern.fullmatch(key)}


def is_within(part: str, whole: str) -> bool:
    """Return whether a text has all letters of another, in order."""
    remaining = iter(whole)
    return all(letter in remaining for letter in part)


def judge(letters: str, others: Sequence[str]) -> tuple[str, str]:
    """Return the verdict on a sentence that we do not have exactly, and our nearest one."""
    runs = [letters[start : start + 8] for start in range(0, len(letters) - 7, 4)]
    near = sorted(others, key=lambda other: -sum(run in other for run in runs))[:3]
    for other in near:
        blocks = difflib.SequenceMatcher(None, letters, other, autojunk=False).get_matching_blocks()
        shared = sum(block.size for block in blocks if block.size > 2)
        if shared >= MIN_RESEMBLANCE * len(letters) and is_within(letters, other):
            return "added", other
        shares_end = letters[:4] == other[:4] or letters[-4:] == other[-4:]
        if shared >= MIN_RESEMBLANCE * len(other) and shares_end:
            return "lacking", other
    return "left out", ""


def read_texts(paths: Sequence[Path], language: str) -> dict[str, str]:
    """Return our text of each file by its name, read from a dump of them all."""
    if paths[0].suffix == ".html":
        records = ({"name": path.name, "article_body": {"html": path.read_text()}} for path in paths)
        content = "\n".join(map(json.dumps, records))
    else:
        page = "<page><title>{}</title><ns>0</ns><revision><text>{}</text></revision></page>"
        pages = "".join(page.format(escape(path.name), escape(path.read_text())) for path in paths)
        content = f'<mediawiki xml:lang="{language}">{pages}</mediawiki>'
    with tempfile.TemporaryDirectory() as folder:
        dump = Path(folder, "dump")
        dump.write_text(content)
        documents = read_documents([piece_of(dump, 0)], ReaderConfig(format="mediawiki"))
        return {each.metadata["title"]: each.text.partition("\n")[2] for each in documents}


def judge_article(path: Path, text: str, is_verbose: bool) -> Iterator[str]:
    """Yield the verdict on each rendered sentence of an article."""
    rendered = next(filter(Path.exists, map(path.with_suffix, (".html", ".txt"))), None)
    if rendered is None:
        return
    sentences, every = read_rendering(rendered)
    if path.suffix == ".wiki":
        sentences = select_unchanged(sentences, path.read_text())
    ours = split(re.sub(r"(?m)^\|.*", "", text))
    others = [letters for letters in ours if letters not in every]
    dense = keep_letters(text)
    for letters, sentence in sentences.items():
        verdict, nearest = ("whole", "") if letters in dense else judge(letters, others)
        if is_verbose and verdict != "whole":
            print(f"{verdict}: {path.name}: {sentence} => {ours.get(nearest, '')}")
        yield verdict


def build_rows(work: str, counts: Counter[str]) -> list[Row]:
    """Return the shares of one language and route."""
    kept = counts.total() - counts["left out"]
    lacking = counts["lacking"] / max(kept, 1)
    added = counts["added"] / max(kept, 1)
    return [
        new_row(f"{work}: kept", kept / max(counts.total(), 1), f"of {counts.total():,}", 4, ok=kept > 0),
        new_row(f"{work}: lack words", lacking, f"{counts['lacking']} of {kept:,}", 4, ok=lacking < 0.01),
        new_row(f"{work}: have more words", added, f"{counts['added']} of {kept:,}", 4),
    ]


def main() -> int:
    """Read each language by both routes, and report."""
    parser = new_parser(__doc__)
    parser.add_argument("folder", type=Path, help="articles, in a folder for each language")
    parser.add_argument("--verbose", action="store_true", help="print the sentences that are not whole")
    options = parser.parse_args()
    print(machine())
    rows = []
    for folder in sorted(filter(Path.is_dir, options.folder.iterdir())):
        for route, pattern in {"HTML": "*.html", "wikitext": "*.wiki"}.items():
            if not (paths := sorted(folder.glob(pattern))):
                continue
            texts = read_texts(paths, folder.name)
            counts: Counter[str] = Counter()
            for path in paths:
                counts.update(judge_article(path, texts.get(path.name, ""), options.verbose))
            rows += build_rows(f"{folder.name}, {route}", counts)
    if not rows:
        parser.error(f"{options.folder} has no LANGUAGE/NAME.html")
    return report("wikipedia_sentences", rows, table=True)


if __name__ == "__main__":
    sys.exit(main())
