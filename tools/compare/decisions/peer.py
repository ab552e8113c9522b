"""datatrove's filter decisions; run by tools.compare.decisions with the peer's Python.

PEER/bin/python tools/compare/decisions/peer.py DOCUMENTS.jsonl BAD_WORDS.txt > decisions.jsonl
"""

import hashlib
import json
import sys
from importlib import import_module
from typing import Any


def filters(bad_words: str) -> dict[str, Any]:
    """The peer's filters with their defaults."""
    types = {
        "gopher_quality": ("gopher_quality_filter", "GopherQualityFilter"),
        "gopher_repetition": ("gopher_repetition_filter", "GopherRepetitionFilter"),
        "c4_quality": ("c4_filters", "C4QualityFilter"),
        "c4_paragraphs": ("c4_filters", "C4ParagraphFilter"),
        "c4_bad_words": ("c4_filters", "C4BadWordsFilter"),
        "fineweb_quality": ("fineweb_quality_filter", "FineWebQualityFilter"),
    }
    modules = {name: import_module(f"datatrove.pipeline.filters.{file}") for name, (file, _) in types.items()}
    result = {name: getattr(modules[name], kind)() for name, (_, kind) in types.items()}
    vars(modules["c4_bad_words"])["cached_asset_path_or_download"] = lambda *_, **__: bad_words
    result["c4_no_punctuation"] = modules["c4_quality"].C4QualityFilter(filter_no_terminal_punct=False)
    return result


def values(text: str) -> dict[str, float]:
    """Statistics that the rules use, as the peer counts them."""
    words = import_module("datatrove.utils.text").split_into_words(text, "en")
    sentences = import_module("datatrove.utils.text").split_into_sentences
    lines = [line.strip() for line in text.splitlines()]
    return {
        "words": len(words),
        "characters_of_words": sum(map(len, words)),
        "alphabetic_words": sum(any(letter.isalpha() for letter in word) for word in words),
        "sentences": sum(len(sentences(line, "en")) for line in lines if line),
    }


def decision(block: Any, document: Any) -> list[Any]:
    """Keep, reason, checksum of the text that is kept."""
    try:
        result = block.filter(document)
    except ZeroDivisionError:
        result = (False, "failed")
    keep, reason = result if isinstance(result, tuple) else (result, "")
    digest = hashlib.sha256(document.text.encode("utf-8", "surrogatepass")).hexdigest()[:16]
    return [bool(keep), reason, digest if keep else ""]


def main() -> int:
    """Decide about every document."""
    document_type = import_module("datatrove.data").Document
    blocks = filters(sys.argv[2])
    with open(sys.argv[1], encoding="utf-8") as file:
        for line in file:
            value = json.loads(line)
            result = {
                name: decision(block, document_type(text=value["text"], id=value["id"]))
                for name, block in blocks.items()
            }
            answer: dict[str, Any] = {"id": value["id"], "decisions": result}
            if len(sys.argv) > 3:
                answer["values"] = values(value["text"])
            print(json.dumps(answer), flush=True)
    return 0


if __name__ == "__main__":
    sys.exit(main())
