"""Compare the decisions of FineWeb2's filters with datatrove's, for German, Russian and Chinese.

    python -m tools.compare.fineweb2 --peer PEER/bin/python --configs fineweb-2/configs

The peer needs datatrove==0.10.1, spacy, jieba and tokenizers<1, and reads the published thresholds; we read
our table, and need the extras ``spacy`` and ``languages``. Documents come from the shared data: pages of the
crawl, articles and chapters, and overlapping runs of sentences. Both sides get the plain form of a text, and
every filter judges every document.
"""

import argparse
import gzip
import json
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from tools.compare.decisions.reasons import our_reason
from tools.lib.corpus import crawl_texts
from tools.lib.program import TOOLS, Row, new_parser, new_row, report, shared_data, work_folder

from tokenmill.data.document import Document
from tokenmill.data.filters.language import Language, LanguageConfig
from tokenmill.data.fineweb2 import FineWeb2FilterConfig, filters_of
from tokenmill.data.text.plain import plain

LANGUAGES = {"de": "deu_Latn", "ru": "rus_Cyrl", "zh": "cmn_Hani"}
"""Label of lid.176 -> FineWeb2's code."""
TEXTS = ("xquad_wikipedia", "bible_chapters", "udhr_all_languages")
MAX_CHARACTERS = 30_000
MAX_SENTENCES = 12


def records(path: Path) -> list[Any]:
    """Values of a file of JSON lines."""
    with gzip.open(path, "rt", encoding="utf-8") as file:
        return list(map(json.loads, file))


def texts(shared: Path) -> Iterator[tuple[str, str]]:
    """Names and texts, of any language."""
    yield from crawl_texts(shared)
    for name in TEXTS:
        yield from ((value["id"], value["text"]) for value in records(shared / f"text/{name}.jsonl.gz"))
    labelled = records(shared / "lid/lid_labelled.jsonl.gz")
    for label in LANGUAGES:
        lines = [
            value["text"] for value in labelled if (value["lang"], value["kind"]) == (label, "sentences")
        ]
        for start in range(len(lines)):
            yield f"sentences/{label}/{start}", "\n".join(lines[start : start + 1 + start % MAX_SENTENCES])


def documents(shared: Path) -> list[dict[str, str]]:
    """The texts whose likeliest language is one of the compared."""
    model = Language(LanguageConfig(model_path=str(shared / "lid/lid.176.ftz"), languages=()))
    return [
        {"id": name, "language": LANGUAGES[label], "text": plain(text.encode("utf-8", "replace").decode())}
        for name, text in texts(shared)
        if text.strip() and len(text) <= MAX_CHARACTERS and (label := model.predict(text)[0]) in LANGUAGES
    ]


def compare(code: str, pairs: list[tuple[dict[str, str], list[str]]], word_splitter: str) -> list[Row]:
    """Rows of agreement for one language, from documents and the peer's reasons; prints the differences."""
    blocks = filters_of(FineWeb2FilterConfig(language=code, word_splitter=word_splitter))
    names = [f"{block.name}: same reason" for block in blocks]
    differing = dict.fromkeys(("same decision", *names), 0)
    for value, reasons in pairs:
        document = Document(id=value["id"], text=value["text"])
        ours, theirs = [block.judge(document) or "" for block in blocks], list(map(our_reason, reasons))
        differing["same decision"] += any(ours) != any(theirs)
        for name, one, other in zip(names, ours, theirs, strict=True):
            differing[name] += one != other
        if ours != theirs:
            print(f"  {code} {value['id']}: ours {ours}, peer {theirs}")
    print(f"{code}: the peer keeps {sum(not any(reasons) for _, reasons in pairs)} of {len(pairs)} documents")
    return [
        new_row(f"{code}, {name}", 1 - count / len(pairs), "share", 6, differing=count, at_least=0.99)
        for name, count in differing.items()
    ]


def peer_reasons(options: argparse.Namespace, sample: list[dict[str, str]]) -> Any:
    """For each document, the reasons of the peer's three filters."""
    with work_folder() as folder:
        path = folder / "documents.json"
        path.write_text(json.dumps(sample), encoding="utf-8")
        command = [options.peer, str(TOOLS / "compare/fineweb2/peer.py"), options.configs, str(path)]
        return json.loads(subprocess.run(command, stdout=subprocess.PIPE, check=True).stdout)


def main() -> int:
    """Compare and print."""
    parser = new_parser(__doc__)
    parser.add_argument("--peer", required=True, help="Python with datatrove, spacy and jieba")
    parser.add_argument("--configs", required=True, help="folder configs of github.com/huggingface/fineweb-2")
    parser.add_argument("--word-splitter", default="", help="ours, in place of each language's own")
    options = parser.parse_args()
    if not shared_data().is_dir():
        parser.error(f"{shared_data()} is missing; run tools/make_test_data")
    sample = documents(shared_data())
    pairs = list(zip(sample, peer_reasons(options, sample), strict=True))
    rows = [
        row
        for code in LANGUAGES.values()
        for row in compare(
            code, [pair for pair in pairs if pair[0]["language"] == code], options.word_splitter
        )
    ]
    return report("compare_fineweb2", rows, table=True)


if __name__ == "__main__":
    sys.exit(main())
