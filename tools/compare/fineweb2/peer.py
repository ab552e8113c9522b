"""datatrove's decisions with FineWeb2's settings; run by tools.compare.fineweb2 with the peer's Python.

PEER/bin/python tools/compare/fineweb2/peer.py CONFIGS DOCUMENTS.json > decisions.json
"""

import functools
import json
import sys
from importlib import import_module
from pathlib import Path
from typing import Any

import yaml


@functools.cache
def filters(language: str) -> list[Any]:
    """The peer's three filters, from the language's published file and not from our table."""
    values = yaml.safe_load(Path(sys.argv[1], f"{language}.yml").read_text(encoding="utf-8"))
    module = import_module("datatrove.pipeline.filters")

    def settings(*keys: str) -> dict[str, Any]:
        return {"language": language} | {key: values[key] for key in keys}

    off = dict.fromkeys(("dup_para_frac", "dup_line_char_frac", "dup_para_char_frac"), 0)
    words = settings("min_avg_word_length", "max_avg_word_length", "max_non_alpha_words_ratio")
    lines = settings("line_punct_thr", "new_line_ratio")
    return [
        module.GopherRepetitionFilter(**settings("dup_line_frac", "top_n_grams", "dup_n_grams"), **off),
        module.FineWebQualityFilter(**lines, short_line_thr=999, char_duplicates_ratio=0.1),
        module.GopherQualityFilter(**words, stop_words=values["stopwords"], min_stop_words=2),
    ]


def main() -> int:
    """Print each filter's reason to drop each document; an empty one keeps it."""
    document_type = import_module("datatrove.data").Document
    answers = []
    for value in json.loads(Path(sys.argv[2]).read_text(encoding="utf-8")):
        document = document_type(text=value["text"], id=value["id"])
        results = [block.filter(document) for block in filters(value["language"])]
        answers.append(["" if result is True else result[1] for result in results])
    print(json.dumps(answers))
    return 0


if __name__ == "__main__":
    sys.exit(main())
