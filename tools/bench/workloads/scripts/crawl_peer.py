"""datatrove's FineWeb pipeline in one process; runs with the peer's Python.

    crawl_peer.py FOLDER LANGUAGE_MODEL TOKENIZER WARC...

The steps and settings are those of its examples/fineweb.py, with English only, as in the paper. Its URL
filter gets a short list like ours, since loading its own would add seconds.
"""

import os
import sys
from importlib import import_module
from pathlib import Path
from typing import Any

from datatrove.pipeline import dedup, filters
from datatrove.pipeline.dedup.minhash import MinhashConfig
from datatrove.pipeline.extractors import Trafilatura
from datatrove.pipeline.formatters import PIIFormatter
from datatrove.pipeline.readers import JsonlReader, WarcReader
from datatrove.pipeline.tokens import DocumentTokenizer
from datatrove.pipeline.writers import JsonlWriter
from datatrove.utils.hashing import HashConfig

CONFIG = MinhashConfig(hash_config=HashConfig(precision=64))


class LanguageModel:
    """fastText's ``predict`` without its one line that numpy 2 refuses."""

    def __init__(self, path: str) -> None:
        self._model = import_module("fasttext.FastText")._FastText(path).f
        self._array = import_module("numpy").array

    def predict(self, text: str, k: int) -> tuple[tuple[str, ...], Any]:
        """Labels and their scores."""
        predictions = self._model.predict(text + "\n", k, 0.0, "strict")
        return tuple(label for _, label in predictions), self._array([score for score, _ in predictions])


def drain(reader: Any, blocks: list[Any]) -> int:
    """Number of documents that reach the end."""
    stream: Any = reader.run(None, 0, 1)
    for block in blocks:
        stream = block.run(stream, 0, 1)
    return sum(1 for _ in stream)


def match(folder: Path) -> None:
    """Run stages 2 and 3 of MinHash."""
    for rank in range(CONFIG.num_buckets):
        buckets = dedup.MinhashDedupBuckets(str(folder / "signatures"), str(folder / "pairs"), config=CONFIG)
        buckets.run(None, rank, CONFIG.num_buckets)
    dedup.MinhashDedupCluster(str(folder / "pairs"), str(folder / "removals"), config=CONFIG).run(None, 0, 1)


def first_steps(folder: Path, model: str) -> list[Any]:
    """URL filter, extraction, language, quality filters and the writer."""

    def dropped(name: str) -> dict[str, Any]:
        return {"exclusion_writer": JsonlWriter(str(folder / "removed" / name))}

    urls = filters.URLFilter(use_integrated_lists=False, banned_subwords=["xvideos"], **dropped("url"))
    urls.tldextractor = type(urls.tldextractor)(suffix_list_urls=(), cache_dir=None)  # no download
    language = filters.LanguageFilter(languages=["en"], **dropped("language"))
    vars(language.model)["_model"] = LanguageModel(model)
    return [
        urls,
        Trafilatura(favour_precision=True, timeout=600),  # ours; its 1 s would drop pages on a busy machine
        language,
        filters.GopherRepetitionFilter(**dropped("repetition")),
        filters.GopherQualityFilter(**dropped("gopher")),
        filters.C4QualityFilter(filter_no_terminal_punct=False, **dropped("c4")),
        filters.FineWebQualityFilter(**dropped("fineweb")),
        JsonlWriter(str(folder / "filtered")),
    ]


def main() -> None:
    """Run all stages."""
    folder, model, tokenizer, files = Path(sys.argv[1]), sys.argv[2], sys.argv[3], sys.argv[4:]
    folder.mkdir(parents=True)
    root = os.path.commonpath([Path(name).parent for name in files])
    (folder / "paths").write_text("\n".join(os.path.relpath(name, root) for name in files))
    drain(WarcReader(root, paths_file=str(folder / "paths")), first_steps(folder, model))
    signing = dedup.MinhashDedupSignature(str(folder / "signatures"), config=CONFIG)
    signing.run(JsonlReader(str(folder / "filtered")).run(None, 0, 1), 0, 1)
    match(folder)
    last = [
        dedup.MinhashDedupFilter(str(folder / "removals")),
        PIIFormatter(),
        JsonlWriter(str(folder / "clean")),
    ]
    drain(JsonlReader(str(folder / "filtered")), last)
    tokens = DocumentTokenizer(str(folder / "tokens"), tokenizer_name_or_path=tokenizer)
    tokens.run(JsonlReader(str(folder / "clean")).run(None, 0, 1), 0, 1)


if __name__ == "__main__":
    main()
