"""Rephrase documents by quality bucket: build prompts for batch inference, and clean the answers.

    documents with buckets ──run_prompts──> prompts ──batch──> answers ──CleanRewrite──> rewrites

The method follows Su et al. 2024, "Nemotron-CC", arXiv 2412.02595: poor pages are rewritten, and good pages
are turned into several other forms. A rewrite gets the id of a copy of its source document, so that rewrites
of held-out documents are not trained on.
"""

import re
from collections.abc import Iterator
from dataclasses import dataclass, field

from tokenmill.data.block_runner import run_blocks
from tokenmill.data.copy_ids import copy_id
from tokenmill.data.document import Document
from tokenmill.data.filters.base import Block
from tokenmill.data.filters.split import parts_of
from tokenmill.data.readers import ReaderConfig
from tokenmill.data.selection.buckets import BUCKET_KEY
from tokenmill.data.selection.copies import number_at
from tokenmill.data.writers import WriterConfig
from tokenmill.errors import ConfigError
from tokenmill.run_folder.jobs.job import Task
from tokenmill.run_folder.jobs.ports import Ports, ports, role
from tokenmill.run_folder.jobs.workload import Workload, workload

_PREAMBLE = re.compile(
    r"(?i)\A(?:\s*(?:(?:sure|certainly|of course)[,.!] *)?"
    r"(?:here(?: is| are|['’]s) |(?:the|this)\b[^\n.]{0,80} (?:text|passage)\b)"
    r"[^\n]{0,200}:[^\S\n]*\n)+"
)
"""Matches a model's opening lines that end in a colon, such as "Sure! Here is the rewritten text:"."""
_ABOUT_THE_TEXT = re.compile(
    r"(?i)[\W\d]*(?:the|this) (?:text|passage) (?:above|teaches|discusses|provides|states)\b"
)
"""Matches an answer that describes its source instead of rewriting it, such as "The text discusses"."""
_INSTRUCTION_KEY = "instruction"
_NGRAM_WORDS = 5
_ECHO_NGRAM_WORDS = 3
_MIN_ECHO_SHARE = 0.8
"""A line repeats the instruction only if at least this share of its words occurs in the instruction."""


@dataclass(frozen=True, kw_only=True)
class Rewrite:
    """One way to rewrite the documents of some buckets."""

    name: str
    """The name used in ids and in the metadata key ``rewrite``. Letters, digits and underscores only."""
    prompt: str
    """Prompt with the placeholder ``{text}``."""
    min_bucket: int = 0
    """Lowest bucket that is rewritten."""
    max_bucket: int | None = None
    """Highest bucket that is rewritten. With null there is no upper limit."""
    max_characters: int = 4000
    """Maximum characters of a document in one prompt. A longer document is split into several prompts."""
    min_characters: int = 120
    """Segments with fewer characters than this get no prompt."""

    def __post_init__(self) -> None:
        checks = {
            "a name of letters, digits and underscores": bool(re.fullmatch(r"\w+", self.name)),
            "{text} in the prompt": "{text}" in self.prompt,
            "0 < min_characters <= max_characters": 0 < self.min_characters <= self.max_characters,
            "min_bucket <= max_bucket": self.takes(self.min_bucket),
        }
        for expected, is_valid in checks.items():
            if not is_valid:
                raise ConfigError(
                    "a rewrite has invalid options", where=f"rewrite {self.name!r}", expected=expected
                )

    def takes(self, bucket: float) -> bool:
        """Return whether this rewrite applies to the documents of a bucket."""
        return self.min_bucket <= bucket and (self.max_bucket is None or bucket <= self.max_bucket)


@dataclass(frozen=True, kw_only=True)
class RewritePromptsConfig:
    """Options of the job that builds the prompts for rephrasing."""

    reader: ReaderConfig = field(default_factory=lambda: ReaderConfig(input="documents"))
    """Options for reading the documents."""
    rewrites: tuple[Rewrite, ...] = (Rewrite(name="plain", prompt="Rewrite this text clearly.\n\n{text}"),)
    """The ways to rewrite documents. A document gets every rewrite that covers its bucket."""
    writer: WriterConfig = field(default_factory=WriterConfig)
    """Output ports and format."""

    def __post_init__(self) -> None:
        names = [rewrite.name for rewrite in self.rewrites]
        if not names or len(set(names)) < len(names):
            raise ConfigError(
                "the list of rewrites is empty or repeats a name",
                where="rewrites",
                expected="one or more rewrites, each with a distinct name",
                got=str(names),
            )


@role("documents")
@ports(
    lambda config: Ports(
        needs=(config.reader.input,), gives=(config.writer.port, config.writer.rejected_port)
    )
)
@workload(lambda config: Workload(seconds_per_gb=300, outputs={config.writer.port: 2.5}))
def run_prompts(config: RewritePromptsConfig, task: Task) -> None:
    """Write the prompts that ask a model to rewrite each document, according to its ``quality_bucket``.

    There is one prompt for each segment of a document and each rewrite that covers its bucket.
    """
    run_blocks(task, [_Prompts(config.rewrites)], reader=config.reader, writer=config.writer)


class _Prompts(Block):
    """A block that replaces each document with the prompts that ask to rewrite it."""

    def __init__(self, rewrites: tuple[Rewrite, ...]) -> None:
        super().__init__("prompts")
        self._rewrites = rewrites

    def process(self, documents: Iterator[Document]) -> Iterator[Document]:
        for document in documents:
            bucket = number_at(document, BUCKET_KEY)
            if bucket is None:
                self.drop(document, "no_bucket")
                continue
            rewrites = [rewrite for rewrite in self._rewrites if rewrite.takes(bucket)]
            prompts = [prompt for rewrite in rewrites for prompt in self._prompts(document, rewrite)]
            if not prompts:
                self.drop(document, "too_short" if rewrites else "no_rewrite_of_bucket")
            yield from prompts

    def _prompts(self, document: Document, rewrite: Rewrite) -> Iterator[Document]:
        for index, segment in enumerate(parts_of(document.text, rewrite.max_characters)):
            if len(segment.strip()) < rewrite.min_characters:
                self.tally.event("short_segments")
                continue
            self.tally.event(f"prompts/{rewrite.name}")
            yield Document(
                id=copy_id(document.id, f"{rewrite.name}_{index}"),
                text=rewrite.prompt.replace("{text}", segment.strip()),
                url=document.url,
                metadata={
                    "rewrite": rewrite.name,
                    BUCKET_KEY: document.metadata[BUCKET_KEY],
                    _INSTRUCTION_KEY: rewrite.prompt.replace("{text}", "").strip(),
                },
            )


@dataclass(frozen=True, kw_only=True)
class CleanRewrite:
    """Clean the model's rewrites, by removing preambles, echoes of the instruction and bold marks.

    Use this block on the answers of a ``batch`` job with ``column: text``.
    """

    min_characters: int = 200
    """Rewrites with fewer characters than this are dropped."""
    max_copied_share: float = 0.9
    """A rewrite is dropped if more than this share of its word 5-grams also occurs in the prompt."""

    def judge(self, document: Document) -> bool | str:
        """Drop a rewrite that was cut off, is short, describes its source, or copies it."""
        if document.metadata.get("text_finish_reason") == "length":
            return "cut_off"
        instruction = document.metadata.get(_INSTRUCTION_KEY, "")
        lines = _PREAMBLE.sub("", document.text).split("\n")
        text = "\n".join(line for line in lines if not _is_echo(line, instruction))
        # Replace Markdown's **bold** with the plain words.
        document.text = re.sub(r"(?<![\w*])\*\*(\S[^*\n]*)\*\*(?![\w*])", r"\1", text).strip()
        if len(document.text) < self.min_characters:
            return "too_short"
        if _ABOUT_THE_TEXT.match(document.text):
            return "about_the_text"
        rewrite_ngrams = _ngrams(document.text)
        source_ngrams = _ngrams(document.metadata.get("input_text", ""))
        num_copied = len(rewrite_ngrams & source_ngrams)
        if num_copied <= self.max_copied_share * len(rewrite_ngrams):
            return True
        return "copied"


def _words(text: str) -> list[str]:
    return re.findall(r"\w+", text.lower())


def _ngrams(text: str, width: int = _NGRAM_WORDS) -> set[tuple[str, ...]]:
    words = _words(text)
    return {tuple(words[start : start + width]) for start in range(len(words) - width + 1)}


def _is_echo(line: str, instruction: str) -> bool:
    """Return whether a line repeats the instruction: it shares a phrase, and has few other words.

    The match is approximate, because small models vary the wording.
    """
    words = _words(line)
    if len(words) < _NGRAM_WORDS:
        return False
    instruction_words = set(_words(instruction))
    num_shared = sum(word in instruction_words for word in words)
    if num_shared < _MIN_ECHO_SHARE * len(words):
        return False
    return bool(_ngrams(line, _ECHO_NGRAM_WORDS) & _ngrams(instruction, _ECHO_NGRAM_WORDS))
