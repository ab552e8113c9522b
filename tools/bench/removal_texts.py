"""CPU time of the search for 1, 100 and 1,000 removed texts; the peer is a search for each substring.

Half of the texts are excerpts of the documents, and the others differ from one in their last character.

Results:

`python -m tools.bench.removal_texts DATA/text/bible_chapters.jsonl.gz --documents 300` searches documents for
removed texts, and finds the same hits as Python's substring search. The table gives CPU seconds per GB of
text, on two busy EPYC cores:

    texts                                                            1   100  1,000
    of 34 to 400 characters                                          34  54   75
    the same, from a record without anchors                          29  169  2,278
    the same, as substrings                                          22  52   299
    of 8 to 400 characters; each length below 32 bytes takes a pass  29  89   279
"""

import gzip
import itertools
import json
import random
import sys
import time
from collections.abc import Iterator

from tools.lib.program import Row, new_parser, new_row, report

from tokenmill.data.removal.request import Request
from tokenmill.data.removal.rules import Rules, fold_text

MAX_CHARACTERS = 400


def measure(documents: list[str], num_texts: int, min_characters: int) -> Iterator[Row]:
    """Yield the time with anchors and without; a row fails if its hits are not those of the peer."""
    generator = random.Random(0)
    long_ones = [text for text in map(fold_text, documents) if len(text) > MAX_CHARACTERS]
    request = Request()
    for number, text in enumerate(generator.choices(long_ones, k=num_texts)):
        start = generator.randrange(len(text) - MAX_CHARACTERS)
        excerpt = text[start : start + generator.randint(min_characters, MAX_CHARACTERS)]
        request.add_texts([fold_text(excerpt[:-1] + "~" if number % 2 else excerpt)], [])
    gigabytes = sum(len(text.encode()) for text in documents) / 1e9
    began = time.process_time()
    entries = request.entries.items()
    expected = [{entry for entry, text in entries if text in each} for each in map(fold_text, documents)]
    peer = round((time.process_time() - began) / gigabytes)
    variants = {"": Rules(**request.list_rules()), ", no anchors": Rules(texts=request.list_entries("text"))}
    for variant, rules in variants.items():
        began = time.process_time()
        found = [set(rules.match_text(text)) for text in documents]
        cost = (time.process_time() - began) / gigabytes
        work = f"{num_texts:,} texts of {min_characters} to {MAX_CHARACTERS} characters{variant}"
        yield new_row(work, cost, "s/GB", 0, peer=peer, ok=found == expected and any(found))


def main() -> int:
    """Measure with sentences alone, and with names among them."""
    parser = new_parser(__doc__)
    parser.add_argument("file", help="documents, as .jsonl.gz")
    parser.add_argument("--documents", type=int, default=1000)
    options = parser.parse_args()
    with gzip.open(options.file) as file:
        documents = [json.loads(line)["text"] for line in itertools.islice(file, options.documents)]
    cases = itertools.product((34, 8), (1, 100, 1000))
    rows = [row for shortest, count in cases for row in measure(documents, count, shortest)]
    return report("removal_texts", rows, table=True)


if __name__ == "__main__":
    sys.exit(main())
