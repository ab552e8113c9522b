"""Estimate the CPU time, memory and output size of a pipeline from its blocks.

Entries such as ``data.pipeline`` declare the estimate as their workload, which is used to size a job's
shards.
"""

from collections.abc import Sequence

from tokenmill.data.extract import ExtractConfig
from tokenmill.data.filters.by_language import ByLanguageConfig
from tokenmill.data.words.languages import JIEBA, SPACY_PREFIX
from tokenmill.data.writers import WriterConfig
from tokenmill.run_folder.jobs.workload import Workload

# CPU seconds per GB of compressed input, on one core of a 2 GHz Xeon.
_READ_AND_WRITE_SECONDS = 60.0
_WIKITEXT_SECONDS = 6000.0  # a GB of XML takes 1,500 seconds, and bzip2 compresses it to a quarter
_EXTRACTOR_SECONDS = {
    "trafilatura": 900.0,
    "fast": 70.0,
    "resiliparse": 160.0,
    "article": 320.0,
    "best": 2100.0,
}
_BLOCKS = {
    "url": 5.0,
    "consent": 5.0,
    "robots_txt": 30.0,
    "sample": 5.0,
    "split": 5.0,
    "structure_quality": 5.0,
    "where": 20.0,
    "page_language": 20.0,
    "language": 300.0,
    "by_language": 400.0,  # up to four filters
    "classifier": 400.0,
    "perplexity": 900.0,
    "encoder": 500_000.0,  # for a model of the size of BERT-base
}
_OTHER_BLOCK_SECONDS = 100.0
_SEGMENTER_SECONDS = 3000.0
"""The cost of word splitting with spaCy or jieba. It counts once, since filters share the split words."""
_TEXT_SHARE = 0.085
"""The compressed size of the extracted text, as a share of the compressed crawl."""
_EXTRACTED_SHARE = 0.6
"""The share of the pages that reaches the extractor after the block ``page_language``."""
_MIN_REJECTED = 0.001
"""The smallest share of rejected documents.

Zero would declare an output that does not grow with the input.
"""
_KEPT_SHARES = {
    "language": 0.5,
    "by_language": 0.8,
    "classifier": 0.5,
    "gopher_repetition": 0.93,
    "gopher_quality": 0.93,
    "c4_quality": 0.93,
    "fineweb_quality": 0.93,
}
"""The share of web text that each block keeps. Blocks that are not listed keep nearly all of it."""


def pipeline_workload(
    blocks: Sequence[object], reader_input: str, writer: WriterConfig, reader_format: str = "auto"
) -> Workload:
    """Estimate the workload of reading documents, passing them through ``blocks``, and writing them."""
    seconds = _READ_AND_WRITE_SECONDS
    extracted_share = 1.0
    kept_share = 1.0  # the share of the input that reaches the next block, by which its cost is scaled
    rejected_share = _MIN_REJECTED
    if reader_format == "mediawiki":
        seconds += _WIKITEXT_SECONDS
    first_segmenting = next(filter(_uses_segmenter, blocks), None)
    for block in blocks:
        if block is first_segmenting:
            seconds += kept_share * _SEGMENTER_SECONDS
        if isinstance(block, ExtractConfig):
            seconds += kept_share * extracted_share * _EXTRACTOR_SECONDS[block.extractor]
            kept_share *= _TEXT_SHARE
            continue
        kind = str(getattr(block, "kind", ""))
        seconds += kept_share * _BLOCKS.get(kind, _OTHER_BLOCK_SECONDS)
        if kind == "page_language":
            # Only the time changes, since the share of the block `language` counts the same pages.
            extracted_share = _EXTRACTED_SHARE
        rejected_share += kept_share * (1 - _KEPT_SHARES.get(kind, 1.0))
        kept_share *= _KEPT_SHARES.get(kind, 1.0)
    outputs = {writer.port: kept_share} | (
        {writer.rejected_port: rejected_share} if writer.rejected_port else {}
    )
    has_encoder = any(getattr(block, "kind", "") == "encoder" for block in blocks)
    memory = 3_000_000_000 if has_encoder else 1_000_000_000
    return Workload(over=reader_input, seconds_per_gb=seconds, memory_bytes=memory, outputs=outputs)


def _uses_segmenter(block: object) -> bool:
    """Return whether a block's config, or a filter nested in it, splits words with spaCy or jieba."""
    if isinstance(block, ByLanguageConfig):
        return any(_uses_segmenter(inner) for filters in block.filters.values() for inner in filters)
    return str(getattr(block, "language", "")).startswith((SPACY_PREFIX, JIEBA))
