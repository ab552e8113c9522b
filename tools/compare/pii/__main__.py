"""Measure the recall of the block pii for telephone numbers, list its matches on real pages, and time it.

    python -m tools.compare.pii
    python -m tools.compare.pii --matches matches.txt
    python -m tools.compare.pii --articles FOLDER --matches matches.txt [--labels labelled.txt]

Recall: libphonenumber's examples of a fixed line and a mobile number of every region, in national format, in
English sentences with and without a word such as "call". A number counts if the placeholder takes exactly its
place. Each row says what the block is told about the region. The block uses the same library to check that a
number exists, so this measures the scan and the rules of context, not the library's data.

Real pages: the block is told each page's URL and detected language. --matches writes every telephone number,
IBAN and card with its context, for reading; that file holds personal data.

--articles measures only scientific articles: JATS files of PubMed Central, such as those in the repositories
ContentMine/ami, UCDenver-ccp/CRAFT and petermr/dictionary on GitHub. Their markup gives the authors' numbers,
and says that a replacement in a reference is wrong. --matches lists the other replacements as "undecided".
These count as wrong, until a copy of that file, with "phone" in place of that word, is given as --labels.
"""

import sys
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import replace
from pathlib import Path

import phonenumbers
from phonenumbers import PhoneNumberFormat, PhoneNumberType
from tools.compare.pii.articles import Article, Span
from tools.compare.pii.pages import read_texts
from tools.lib.program import Row, new_parser, new_row, report, shared_data, timed_row

from tokenmill.data.document import Document
from tokenmill.data.filters.pii import Pii, PiiConfig
from tokenmill.data.filters.pii_numbers import find_cards, find_digit_runs, find_ibans
from tokenmill.data.filters.pii_phones import PhoneFinder

WITH_CUE = ("Call us at # before noon.", "You can reach Maria on #.", "The office (phone: #) opens in May.")
WITHOUT_CUE = ("Maria is on # until Friday.", "For tickets, try #.", "The shop (#) opens in May.")
MIN_RECALL = 0.95
MAX_WRONG_SHARE = 0.05
HOSTILE = {
    "digits": "7",
    "figures": "12 345 6789 0 ",
    "figures with zeros": "012 034 0567 ",
    "short rows of codes": "012 034 0567 0123 045, ",
    "short rows of ranges": "1-23 45-6 7-89 10-1 2-34 56-7, ",
    "telephone numbers": "Tel. 030 901820, ",
    "beginnings of IBANs": "GB29 NWBK 60161 ",
    "signs of addresses": "я.я@",
}
MAX_GROWTH = 2.0


def list_examples(form: int) -> Iterator[tuple[str, str]]:
    """The library's examples with their regions."""
    for region in sorted(phonenumbers.SUPPORTED_REGIONS):
        for kind in (PhoneNumberType.FIXED_LINE, PhoneNumberType.MOBILE):
            number = phonenumbers.example_number_for_type(region, kind)
            if number:
                yield region, phonenumbers.format_number(number, form)


def measure_recall(frames: Sequence[str], told: str, form: int = PhoneNumberFormat.NATIONAL) -> float:
    """Share of the examples that are replaced exactly."""
    found = []
    for region, number in list_examples(form):
        regions = (region,) if told == "phone_regions" else ()
        url = f"https://site.{region.lower()}/" if told == "the URL" else ""
        block = Pii(PiiConfig(phones=True, phone_regions=regions, phone_replacements=("#",)))
        for frame in frames:
            document = Document("a", frame.replace("#", number), url)
            block.judge(document)
            found.append(document.text == frame)
    return sum(found) / len(found)


def recall_rows() -> Iterator[Row]:
    """Recall by what the block knows."""
    for told in ("phone_regions", "the URL", "nothing"):
        for name, frames in (("with", WITH_CUE), ("without", WITHOUT_CUE)):
            limit = {"at_least": MIN_RECALL} if name == "with" and told != "nothing" else {}
            work = f"national numbers {name} a cue, region from {told}"
            yield new_row(work, measure_recall(frames, told), "recall", 3, **limit)
    recall = measure_recall(WITH_CUE + WITHOUT_CUE, "nothing", PhoneNumberFormat.INTERNATIONAL)
    yield new_row("international numbers, region from nothing", recall, "recall", 3, at_least=MIN_RECALL)


def list_matches(documents: Sequence[Document]) -> Iterator[tuple[str, str, str]]:
    """Kind, language and context of each number that the rules find, also in code."""
    phones = PhoneFinder(())
    for document in documents:
        text = document.text
        runs = find_digit_runs(text)
        found = {"ibans": find_ibans(text, runs), "cards": find_cards(text, runs)}
        for kind, spans in (found | {"phones": phones.find(document, text, runs)}).items():
            for start, end in spans:
                yield kind, document.metadata["language"], quote(text, start, end)


def find_phones(document: Document) -> list[Span]:
    """The telephone numbers of a document."""
    return list(PhoneFinder(()).find(document, document.text, find_digit_runs(document.text)))


def judge_article(article: Article) -> Iterator[tuple[str, Span]]:
    """Each replacement with its label, then each number of an author as "found" or "missed"."""
    spans = find_phones(Document(article.name, article.text, metadata={"language": "en"}))
    for span in spans:
        yield article.label(span), span
    for start, end in sorted(article.phones):
        is_found = any(first <= start and end <= last for first, last in spans)
        yield "found" if is_found else "missed", (start, end)


def article_rows(folder: Path, matches: Path | None, labels: Path | None) -> Iterator[Row]:
    """Wrong replacements in scientific articles, and the recall of their authors' numbers."""
    paths = sorted(folder.glob("**/*.*xml"))
    labelled = labels.read_text(encoding="utf-8").splitlines() if labels else []
    phones = {line.split("\t")[2] for line in labelled if line.startswith("phone\t")}
    count: Counter[str] = Counter()
    lines = []
    for article in map(Article, paths):
        for marked, (start, end) in judge_article(article):
            place = f"{article.name}:{start}-{end}"
            label = "phone" if marked == "undecided" and place in phones else marked
            count[label] += 1
            lines.append(f"{label}\t{place}\t{quote(article.text, start, end)}\n")
    if not count["found"] + count["missed"]:
        sys.exit(f"--articles: {folder} holds no JATS file with an author's telephone number")
    if matches:
        matches.write_text("".join(sorted(lines)), encoding="utf-8")
    for name, part, rest, limit in (
        (
            "replacements that are wrong or undecided",
            ("other", "undecided"),
            "phone",
            {"at_most": MAX_WRONG_SHARE},
        ),
        ("authors' numbers that are replaced whole", ("found",), "missed", {"at_least": MIN_RECALL}),
    ):
        number = sum(count[label] for label in part)
        total = number + count[rest]
        work = f"{len(paths)} articles, {name} ({number} of {total})"
        yield new_row(work, number / max(total, 1), "share", 3, **limit)


def quote(text: str, start: int, end: int) -> str:
    """A match with its context, in one line."""
    return " ".join(f"{text[max(0, start - 60) : start]}«{text[start:end]}»{text[end : end + 24]}".split())


def time_block(config: PiiConfig, documents: Sequence[Document]) -> float:
    """CPU seconds of the fastest of three passes."""
    block = Pii(config)
    seconds = []
    for _ in range(3):
        started = time.process_time()
        for document in documents:
            block.judge(Document(document.id, document.text, document.url, document.metadata))
        seconds.append(time.process_time() - started)
    return min(seconds)


def speed_rows(documents: Sequence[Document]) -> Iterator[Row]:
    """The time on real pages, and its growth on hostile text."""
    megabytes = sum(document.num_bytes for document in documents) / 1e6
    for rules in (PiiConfig(version=1), PiiConfig(version=4)):
        for phones in (False, True):
            seconds = time_block(replace(rules, phones=phones), documents)
            yield new_row(f"version {rules.version}, phones: {phones}", 1e3 * seconds / megabytes, "ms/MB", 1)
    config = PiiConfig(version=4, phones=True)
    for name, unit in HOSTILE.items():
        short, long = (
            time_block(config, [Document("a", unit * (size // len(unit)), metadata={"language": "en"})])
            / size
            for size in (2000, 16000)
        )
        work = f"a page of {name}, and the time for a character beside a page an eighth as long"
        yield timed_row(work, 1e9 * long, "ms/MB", 0, ratio=round(long / short, 2), at_most=MAX_GROWTH)


def main() -> int:
    """Print the rows."""
    parser = new_parser(__doc__)
    parser.add_argument("--data", type=Path, default=shared_data(), help="folder of real pages")
    parser.add_argument("--matches", type=Path, help="file for the matches on real pages")
    parser.add_argument("--articles", type=Path, help="folder of JATS files, in place of the pages")
    parser.add_argument("--labels", type=Path, help="labelled copy of the articles' --matches")
    options = parser.parse_args()
    if options.articles:
        rows = list(article_rows(options.articles, options.matches, options.labels))
        return report("compare/pii", rows, table=True)
    if not (options.data / "crawl-data").is_dir():
        sys.exit(f"--data: {options.data} holds no crawl-data")
    rows = list(recall_rows())
    texts = read_texts(options.data)
    lines = []
    for name, documents in texts.items():
        matches = sorted(list_matches(documents))
        lines += ["\t".join((name, *match)) + "\n" for match in matches]
        for kind in ("phones", "ibans", "cards"):
            languages = Counter(language for each, language, _ in matches if each == kind)
            work = f"{kind} in {len(documents)} pages, {name}"
            rows.append(new_row(work, languages.total(), "matches", languages=dict(languages)))
    if options.matches:
        options.matches.write_text("".join(lines), encoding="utf-8")
    return report("compare/pii", [*rows, *speed_rows(texts["main text"])], table=True)


if __name__ == "__main__":
    sys.exit(main())
