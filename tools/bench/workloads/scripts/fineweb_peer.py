"""FineWeb's steps from WARC to tokens, as an ordinary datatrove script that downloads nothing.

fineweb_peer.py OUT LANGUAGE_MODEL TOKENIZER FOLDER GLOB
"""

import sys
from typing import Any

from datatrove.executor import LocalPipelineExecutor
from datatrove.pipeline import dedup, filters
from datatrove.pipeline.extractors import Trafilatura
from datatrove.pipeline.formatters import PIIFormatter
from datatrove.pipeline.readers import JsonlReader, WarcReader
from datatrove.pipeline.tokens import DocumentTokenizer
from datatrove.pipeline.writers import JsonlWriter
from datatrove.utils.hashing import HashConfig

END_OF_TEXT = "<|endoftext|>"


class LocalLanguageFilter(filters.LanguageFilter):
    """English only, by a model that is on disk already."""

    def __init__(self, path: str) -> None:
        super().__init__(languages=["en"])
        self.path = path

    def filter(self, doc: Any) -> Any:
        """Load the model at the first document, as datatrove does."""
        if self.model._model is None:
            import fasttext

            self.model._model = fasttext.load_model(self.path)
        return super().filter(doc)


if __name__ == "__main__":
    out, model, tokenizer, folder, pattern = sys.argv[1:]
    config = dedup.MinhashConfig(hash_config=HashConfig(hash_fc="sha1", precision=64))
    first = [
        WarcReader(folder, glob_pattern=pattern),
        Trafilatura(favour_precision=True, timeout=120),  # 1 s would drop pages on a busy machine
        LocalLanguageFilter(model),
        filters.GopherRepetitionFilter(),
        filters.GopherQualityFilter(),
        filters.C4QualityFilter(filter_no_terminal_punct=False),
        filters.FineWebQualityFilter(),
        JsonlWriter(f"{out}/filtered"),
    ]
    last = [
        JsonlReader(f"{out}/filtered"),
        dedup.MinhashDedupFilter(f"{out}/removals"),
        PIIFormatter(),
        JsonlWriter(f"{out}/clean"),
        DocumentTokenizer(f"{out}/tokens", tokenizer_name_or_path=tokenizer, eos_token=END_OF_TEXT, seed=1),
    ]
    stages = [
        (first, 1),
        (
            [JsonlReader(f"{out}/filtered"), dedup.MinhashDedupSignature(f"{out}/signatures", config=config)],
            1,
        ),
        ([dedup.MinhashDedupBuckets(f"{out}/signatures", f"{out}/pairs", config=config)], 14),
        ([dedup.MinhashDedupCluster(f"{out}/pairs", f"{out}/removals", config=config)], 1),
        (last, 1),
    ]
    for number, (pipeline, tasks) in enumerate(stages):
        LocalPipelineExecutor(pipeline, tasks=tasks, workers=1, logging_dir=f"{out}/logs/{number}").run()
