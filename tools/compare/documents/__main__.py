"""Compare the words read from office files, books and e-mail with those that other programs find.

    python -m tools.compare.documents FOLDER --oracles CACHE
    python -m tools.compare.documents FOLDER --oracles CACHE --only words --verbose

FOLDER holds files that other programs wrote, with images and PDFs among them. Such files are in the tests of
docling-project/docling, microsoft/markitdown, Unstructured-IO/unstructured, apache/tika and
chaoss/grimoirelab-perceval on GitHub, and in Debian's packages debian-history and cxxtest.

pandoc judges DOCX and EPUB. LibreOffice judges PPTX, XLSX, ODT, RTF and a DOCX in which pandoc finds nothing.
Python's parser judges EML and mbox, and MSG after msgconvert (Debian's libemail-outlook-message-perl).
oracles.py says which text counts.

Words in order are the longest common subsequence. A file that we skip loses all its words. The mean over
files has the same limit as the sum of words, so that a long book hides nothing.
"""

import difflib
import statistics
import sys
import unicodedata
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

import regex
from tools.compare.documents.growth import measure_growth
from tools.compare.documents.oracles import ORACLES, read_oracles
from tools.lib.program import Row, new_parser, new_row, report, work_folder
from tools.lib.runs import driver_environment, print_versions, try_cli
from tools.lib.tasks import piece_of

from tokenmill.data.formats.account import Account, WholeInput
from tokenmill.data.readers import read_documents
from tokenmill.errors import TokenmillError

PARTS = ("oracles", "words", "growth", "own-model")
MIN_SHARE = 0.98
MIN_FILES = 60
MAX_SHOWN = 6
UNSPACED = r"[\p{Han}\p{Hiragana}\p{Katakana}\p{Thai}]"
WORD = regex.compile(rf"(?V1){UNSPACED}|[[\p{{L}}\p{{M}}]--{UNSPACED}]+|\d+")


@dataclass(frozen=True)
class Score:
    """The words of a file on both sides."""

    theirs: list[str]
    ours: list[str]
    num_in_order: int

    @property
    def share(self) -> float:
        """The share of the oracle's words that we have in order."""
        return self.num_in_order / len(self.theirs)

    @property
    def num_added(self) -> int:
        """The number of our words that the oracle lacks, in any order."""
        return (Counter(self.ours) - Counter(self.theirs)).total()


def split_words(text: str) -> list[str]:
    """Return runs of letters and of digits; in scripts without spaces, each character."""
    return list(WORD.findall(regex.sub(r"\p{Cf}", "", unicodedata.normalize("NFKC", text)).casefold()))


def count_in_order(theirs: Sequence[str], ours: Sequence[str]) -> int:
    """Return the length of the longest common subsequence, with a row of its table as a vector of bits."""
    places: dict[str, int] = {}
    for index, word in enumerate(theirs):
        places[word] = places.get(word, 0) | 1 << index
    full = (1 << len(theirs)) - 1
    row = full
    for word in ours:
        matches = row & places.get(word, 0)
        row = ((row + matches) | (row - matches)) & full
    return len(theirs) - row.bit_count()


def read_folder(folder: Path) -> dict[Path, list[str]]:
    """Return our words of each file, read as a job reads the folder; after an error, the rest have none."""
    paths = sorted(path for path in folder.rglob("*") if path.is_file())
    pieces = [piece_of(path, index, str(path.relative_to(folder))) for index, path in enumerate(paths)]
    whole = WholeInput(pieces=pieces)
    words: dict[Path, list[str]] = {path: [] for path in paths}
    try:
        for document in read_documents(pieces, None, Account(find_input=lambda _: whole)):
            words[paths[document.file_index]] += split_words(document.text)
    except TokenmillError as error:
        print(error)
    return words


def score_file(path: Path, readings: Sequence[str], ours: list[str]) -> Score | None:
    """Return the score against the nearest reading; None if the oracle finds no words."""
    scores = [
        Score(words, ours, count_in_order(words, ours)) for words in map(split_words, readings) if words
    ]
    if not scores:
        print(f"not judged: {path.name}: the oracle finds no words, and we find {len(ours)}")
    return max(scores, key=lambda score: (score.share, score.num_in_order), default=None)


def print_differences(score: Score) -> None:
    """Print the longest passages that differ."""
    changes = [
        (" ".join(score.theirs[start:end]), " ".join(score.ours[our_start:our_end]))
        for kind, start, end, our_start, our_end in difflib.SequenceMatcher(
            None, score.theirs, score.ours
        ).get_opcodes()
        if kind != "equal"
    ]
    for theirs, ours in sorted(changes, key=lambda pair: (-len(pair[0]), -len(pair[1])))[:MAX_SHOWN]:
        print(f"    {theirs[:100]!r} -> {ours[:100]!r}")


def summarize(name: str, scores: Sequence[Score], min_files: int) -> list[Row]:
    """Return the rows of a group of files."""
    files = new_row(f"{name}: judged", len(scores), "files", at_least=min_files)
    if not scores:
        return [files]
    num_theirs = sum(len(score.theirs) for score in scores)
    num_ours = sum(len(score.ours) for score in scores)
    found = sum(score.num_in_order for score in scores) / num_theirs
    mean = statistics.fmean(score.share for score in scores)
    num_below = sum(score.share < MIN_SHARE for score in scores)
    added = sum(score.num_added for score in scores) / max(num_ours, 1)
    return [
        files,
        new_row(f"{name}: words in order", found, f"of {num_theirs:,}", 4, at_least=MIN_SHARE),
        new_row(f"{name}: mean over files", mean, f"with {num_below} below the limit", 4, at_least=MIN_SHARE),
        new_row(f"{name}: words that we add", added, f"of {num_ours:,}", 4),
    ]


def compare_words(folder: Path, readings: Mapping[Path, list[str]], is_verbose: bool) -> list[Row]:
    """Name the files that differ, and return the rows of all files and of each format."""
    ours = read_folder(folder)
    scores = {path: score for path in readings if (score := score_file(path, readings[path], ours[path]))}
    for path, score in scores.items():
        if score.share < MIN_SHARE or score.num_added > len(score.theirs) / 4:
            print(f"{path.name}: {score.num_in_order} of {len(score.theirs)} words, {score.num_added} added")
            if is_verbose:
                print_differences(score)
    rows = summarize("all formats", list(scores.values()), MIN_FILES)
    rows.append(
        new_row("judged, and without a word of ours", sum(not each.ours for each in scores.values()), "files")
    )
    rows.append(new_row("not judged, since the oracle finds no words", len(readings) - len(scores), "files"))
    for suffix, oracle in ORACLES.items():
        chosen = [score for path, score in scores.items() if path.suffix == suffix]
        rows += summarize(f"{suffix[1:]} by {oracle}", chosen, 1)
    return rows


def run_own_model(folder: Path, work: Path) -> Row:
    """Return whether the README's first command completes on the folder, with a short training."""
    small = ["--minutes", "0.02", "--max-heldout-documents", "2"]
    code, output = try_cli(
        "run", "own-model", "--data", folder, "--run-dir", work / "run", *small, env=driver_environment()
    )
    print(output)
    num_files = sum(path.is_file() for path in folder.rglob("*"))
    return new_row("own-model completes on the whole folder", num_files, "files", ok=code == 0)


def main() -> int:
    """Run the chosen parts, and report."""
    parser = new_parser(__doc__)
    parser.add_argument("folder", type=Path, help="the documents, also in subfolders")
    parser.add_argument("--oracles", type=Path, help="a folder that keeps the oracles' texts between runs")
    parser.add_argument(
        "--only", nargs="+", choices=PARTS, default=PARTS, help="oracles only fills that folder"
    )
    parser.add_argument("--work", type=Path, help="a new folder that keeps the run and the large files")
    parser.add_argument("--verbose", action="store_true", help="print the passages that differ")
    options = parser.parse_args()
    folder = options.folder.resolve()
    paths = sorted(path for path in folder.rglob("*") if path.suffix in ORACLES and path.is_file())
    if not paths:
        parser.error(f"{folder} has no file that ends in one of {' '.join(ORACLES)}")
    print_versions()
    rows = []
    with work_folder(options.work) as work, work_folder(options.oracles) as cache:
        if "oracles" in options.only or "words" in options.only:
            readings = read_oracles(paths, cache)
            num_read = sum(any(map(split_words, texts)) for texts in readings.values())
            rows.append(new_row("files in which an oracle finds words", num_read, f"of {len(paths)}"))
        if "words" in options.only:
            rows += compare_words(folder, readings, options.verbose)
        if "growth" in options.only:
            rows += [row for suffix in ORACLES for row in measure_growth(suffix, work)]
        if "own-model" in options.only:
            rows.append(run_own_model(folder, work))
    return report("documents", rows, table=True)


if __name__ == "__main__":
    sys.exit(main())
