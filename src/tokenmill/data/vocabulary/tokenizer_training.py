"""Train a tokenizer on a sample of documents and write its files, for the entry ``tokenize.run_train``.

This module has the job's config, its resource estimate and its steps. ``bpe`` does the learning.

The library ``tokenizers`` trains in place of tokenmill's kernels if the config has ``byte_fallback``, or a
special token that could also be a word.
"""

import math
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import Literal

from tokenmill import storage
from tokenmill.config.values import added, check_range
from tokenmill.data.formats.account import Account
from tokenmill.data.readers import ReaderConfig
from tokenmill.data.vocabulary.bpe import train_tokenizer
from tokenmill.data.vocabulary.text_sample import TextSample
from tokenmill.data.vocabulary.tokenizer_report import add_to_report
from tokenmill.errors import ConfigError
from tokenmill.run_folder.jobs.job import Task, TaskStopped
from tokenmill.run_folder.jobs.workload import Workload
from tokenmill.tokens.special import END_TOKEN, GENERATION_NAME, TOKENIZER_NAME
from tokenmill.tokens.tokenizer import Tokenizer, TrainOptions

_MIN_VOCAB_SIZE = 512
_TYPICAL_COMPRESSION = 3
"""Typical number of bytes of text per stored byte."""


@dataclass(frozen=True, kw_only=True)
class TrainTokenizerConfig:
    """Options of tokenizer training."""

    vocab_size: int = 8192
    """Target vocabulary size, including the special tokens and the 256 bytes.

    With 0, the size is read from the job's input ``size``.
    """
    min_bytes_per_id: int = added(0)
    """Minimum bytes of training text per token id, or 0 for no minimum.

    With less text, the vocabulary shrinks accordingly, but not below 512.
    """
    special_tokens: tuple[str, ...] = (END_TOKEN,)
    """Special tokens, which no ordinary text encodes to. The first one ends a document."""
    stop_tokens: tuple[str, ...] = added(())
    """Other special tokens that end generation, such as ``<|im_end|>``, which ends a turn in ChatML."""
    digits: Literal["single", "triples", "whole"] = "single"
    """Number of digits that a token may hold: one (single), up to three (triples) or any (whole)."""
    byte_fallback: bool = False
    """Use characters as the base alphabet, with byte tokens for rare ones. If false, use bytes."""
    sample_share: float = 1.0
    """Share of the documents to train on, chosen by a hash of their ids."""
    max_text_bytes: int = 1_000_000_000
    """Maximum bytes of UTF-8 text to train on. A larger input is sampled evenly."""
    report_text_bytes: int = 20_000_000
    """Bytes of text to encode for the report, taken from the same documents. 0 encodes none."""
    documents_input: str = "documents"
    """Name of the input with documents."""
    reader: ReaderConfig = field(default_factory=ReaderConfig)
    """Options for reading the documents. The reader's ``input`` is not used."""

    def __post_init__(self) -> None:
        check_range(self, "sample_share", above=0, at_most=1)
        if unknown := [token for token in self.stop_tokens if token not in self.special_tokens]:
            raise ConfigError(
                "a stop token is not one of the special tokens",
                where="stop_tokens",
                expected=f"among special_tokens: {', '.join(self.special_tokens)}",
                got=unknown[0],
            )


def estimate_training(config: TrainTokenizerConfig) -> Workload:
    """Estimate the time and memory of tokenizer training.

    BPE keeps the distinct words of its sample in memory, and with ``byte_fallback`` the sample itself too.
    """
    text_per_byte = _TYPICAL_COMPRESSION * config.sample_share
    return Workload(
        over=config.documents_input,
        seconds_per_gb=30 + 400 * text_per_byte,
        max_read_bytes=max(1, math.ceil(config.max_text_bytes / text_per_byte)),
        memory_bytes=1_000_000_000,
        memory_per_byte=(10 if config.byte_fallback else 7) * text_per_byte,
        outputs={"tokenizer": 0},
    )


def write_trained_tokenizer(
    config: TrainTokenizerConfig, task: Task, report_account: Callable[[Account], None]
) -> None:
    """Train a tokenizer, write its files to the task's output, and describe it in the report.

    ``report_account`` is called with the reader's statistics if the whole input was read.
    """
    options = TrainOptions(
        vocab_size=_vocab_size(config, task),
        special_tokens=config.special_tokens,
        digits=config.digits,
        byte_fallback=config.byte_fallback,
    )
    texts = _sample(task, config, config.max_text_bytes)
    meter = task.progress_meter()

    def check() -> None:
        # Neither the amount of text nor the time of the merges is known ahead, so there is no ETA.
        meter.update(f"learning {options.vocab_size:,} ids from {texts.num_bytes / 1e6:,.1f} MB of text")
        if task.stop_requested():
            raise TaskStopped

    def read_texts() -> Iterator[str]:
        yield from (document.text for document in texts)
        if texts.whole_account is not None:
            report_account(texts.whole_account)

    tokenizer = train_tokenizer(read_texts(), options, check)
    with task.output(f"tokenizer/{TOKENIZER_NAME}") as file:
        file.write(tokenizer.data)
    if config.stop_tokens:
        stop_ids = [tokenizer.end_id, *map(tokenizer.backend().token_to_id, config.stop_tokens)]
        generation = {GENERATION_NAME: storage.dump_json({"eos_token_id": stop_ids})}
        tokenizer = Tokenizer(tokenizer.data, end_token=config.special_tokens[0], files=generation)
    # Write the companion files only if they say something that tokenizer.json alone does not imply.
    if config.special_tokens[0] != END_TOKEN or config.stop_tokens:
        for name, data in tokenizer.companions().items():
            with task.output(f"tokenizer/{name}") as file:
                file.write(data)
    task.log.info("tokenizer with %d ids trained on %d bytes of text", tokenizer.vocab_size, texts.num_bytes)
    task.counters.add("tokenizer_documents", texts.num_documents)
    task.counters.add("tokenizer_text_bytes", texts.num_bytes)
    training_rows = [
        ["documents trained on", texts.num_documents],
        ["bytes of text trained on", texts.num_bytes],
    ]
    sample = _sample(task, config, config.report_text_bytes)
    add_to_report(task.report, tokenizer, sample, training_rows)


def _vocab_size(config: TrainTokenizerConfig, task: Task) -> int:
    """Return the vocabulary size, reduced if there is little text, since a model hardly learns rare ids."""
    max_vocab_size = config.vocab_size or int(storage.read_json(task.inputs("size")[0].url)["vocab_size"])
    if not config.min_bytes_per_id:
        return max_vocab_size
    # Read only as much text as is needed to know that the full vocabulary has enough.
    texts = _sample(task, config, config.max_text_bytes)
    for _ in texts:
        if texts.num_bytes >= max_vocab_size * config.min_bytes_per_id:
            return max_vocab_size
    return min(max_vocab_size, max(_MIN_VOCAB_SIZE, texts.num_bytes // config.min_bytes_per_id))


def _sample(task: Task, config: TrainTokenizerConfig, max_bytes: int) -> TextSample:
    return TextSample(
        task, task.inputs(config.documents_input), config.reader, config.sample_share, max_bytes
    )
