"""The scripts of tools.compare.datatrove_scripts, and every change that is made to their copies."""

import re
import sys
from dataclasses import dataclass, field
from pathlib import Path

PARTITIONS = ("hopper-cpu", "hopper-prod", "production-cluster")
"""Those that the examples name. The cluster gets them, so that the scripts keep them."""
TOKENIZER = '"../input/tokenizer.json"'
COMMON_EDITS = {
    r"TOTAL_TASKS = \d+": "TOTAL_TASKS = 2",
    r"\btasks=\d{4}": "tasks=2",
    r"(mem_per_cpu_gb)=\d+": r"\1=2",
    r"(cpus_per_task)=\d+": r"\1=1",
    r"(randomize_start_duration)=\d+": r"\1=1",
    r"TokensCounter\(": rf"\g<0>{TOKENIZER}",
    # With the default of one second, the machine's load decides which pages are dropped.
    r"Trafilatura\(": r"\g<0>timeout=120, ",
    r'"(s3://|/(?=scratch/|fsx/|logs/))': '"',
}


@dataclass(frozen=True, kw_only=True)
class Example:
    """A script, which runs in an empty folder beside the folder ``input``."""

    file: str
    """Its name among datatrove's examples, or an absolute path."""
    held_block: str
    """Part of the name, in the statistics, of the first stage's block in which a worker is killed."""
    num_ranks: int
    """Of all its stages."""
    results: tuple[str, ...]
    """Patterns of files, each of which must match one that is not empty."""
    edits: dict[str, str] = field(default_factory=dict)
    """Regular expressions, each of which must match, with their replacements."""
    arguments: tuple[str, ...] = ()
    replaced: tuple[str, ...] = ()
    """Blocks that tokenmill must say it replaces, or equal outputs would show little."""
    names_logs: bool = True
    """False if it leaves the names of its logging folders to chance."""

    def localize(self, checkout: Path) -> str:
        """Return the script's text with local paths, small sizes and seeds."""
        path = checkout / "examples" / self.file
        if not path.is_file():
            sys.exit(f"error: {path} does not exist; expected a checkout of datatrove 0.10")
        text = path.read_text()
        for pattern, replacement in (self.edits | COMMON_EDITS).items():
            text, count = re.subn(pattern, replacement, text)
            if not count and pattern in self.edits:
                sys.exit(f"error: {path} has nothing like {pattern}; expected a checkout of datatrove 0.10")
        if outside := re.search(r"""["'](\w+://|/\w).*""", text):
            sys.exit(f"error: {path} would reach {outside[0]}; add an edit for it to {__file__}")
        return text


EXAMPLES = {
    "fineweb": Example(
        file="fineweb.py",
        edits={r's3://commoncrawl/[^"]*': "../input/segments", r"num_buckets \* 50": "num_buckets"},
        held_block="FineWeb Quality",
        replaced=("GopherRepetitionFilter", "GopherQualityFilter", "C4QualityFilter", "FineWebQualityFilter"),
        num_ranks=21,
        results=("*/deduped_output/*", "*.remove", *(f"*/removed/{step}_*" for step in (3, 4, 5, 6))),
    ),
    "minhash": Example(
        file="minhash_deduplication.py",
        edits={r's3://mybucket/base_processing/[^"]*': "../input/texts"},
        held_block="MinHash stage 1",
        replaced=("MinhashDedupSignature",),
        num_ranks=19,
        results=("*/deduplicated_output/*", "*/removed/*"),
    ),
    "sentences": Example(
        file="sentence_deduplication.py",
        edits={
            '"warc/", limit=1000': '"../input/segments", limit=25',
            "workers=4, tasks=4": "workers=2, tasks=2",
            "FINDER_WORKERS = 10": "FINDER_WORKERS = 3",
        },
        held_block="WRITER",
        replaced=("GopherQualityFilter", "SentenceDedupSignature", "SentenceDedupFilter"),
        num_ranks=7,
        results=("c4/final_output/*", "c4/dups/*"),
        names_logs=False,
    ),
    "tokens": Example(
        file="tokenize_c4.py",
        edits={
            r'hf://[^"]*': "../input/texts",
            r"DocumentTokenizer\(": rf"\g<0>tokenizer_name_or_path={TOKENIZER}, seed=1,",
            r"DocumentTokenizerMerger\(": r"\g<0>seed=2,",
        },
        held_block="TOKENIZER",
        num_ranks=3,
        results=("*/standard/*.ds", "*/standard/*.ds.index"),
    ),
    "statistics": Example(
        file="summary_stats.py",
        edits={r"SamplerFilter\(": r"\g<0>seed=3,"},
        arguments=("texts", "0.5", "--prefix", "../input"),
        held_block="Sampler",
        replaced=("WordStats",),
        num_ranks=4,
        results=("*/summary/*/metric.json", "*/fqdn/*/metric.json"),
    ),
    "custom": Example(
        file=str(Path(__file__).with_name("custom_peer.py")),
        arguments=("../input/texts",),
        held_block="Numbering",
        num_ranks=9,
        results=("questions/*", "short/*", "long/*"),
    ),
}
