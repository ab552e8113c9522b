"""The steps of a removal's search that must decode tokens, and so need the run's tokenizers.

``removal.running`` passes these steps to the search in ``data.removal.scan``. The tokenizer is taken from the
jobs that produced the tokens, or else from ``--tokenizer``.
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any

from tokenmill import storage
from tokenmill.alignment.examples import Example, read_file
from tokenmill.data.document import Document
from tokenmill.data.removal.scan import Decoders, search_examples, search_tokens
from tokenmill.data.removal_rules.rules import list_strings
from tokenmill.errors import InputError
from tokenmill.operations.passes.steps import StepPart, pass_step
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.tokens.files import load_tokenizer
from tokenmill.tokens.shards import TokenShard
from tokenmill.tokens.tokenizer import Tokenizer
from tokenmill.training.samples.decoding import find_tokenizer
from tokenmill.training.samples.job_files import read_inputs


@pass_step("decode", seconds_per_gb=200)
def run_decode(part: StepPart) -> Iterator[Any]:
    """Decode tokens whose documents the run no longer has, and match texts and patterns against them."""
    return search_tokens(part, TokenizerFinder(given=part.shared["tokenizer"]), by_text=True)


@pass_step("tokens", seconds_per_gb=8)
def run_tokens(part: StepPart) -> Iterator[Any]:
    """Find the documents to remove in token shards, using a shard's recorded provenance if it has one."""
    return search_tokens(part, TokenizerFinder(given=part.shared["tokenizer"]), by_text=False)


@pass_step("examples", seconds_per_gb=150, memory_per_byte=3)
def run_examples(part: StepPart) -> Iterator[Any]:
    """Match the removal's rules against the examples of fine-tuning jobs."""
    return search_examples(part, _decode_examples, TokenizerFinder(given=part.shared["tokenizer"]))


def list_decoders(tokenizer: str) -> Decoders:
    """Return the three decoding steps, together with the file of ``--tokenizer`` if one was given."""
    return Decoders(run_decode, run_tokens, run_examples, tokenizer and storage.absolute(tokenizer))


@dataclass(frozen=True, kw_only=True)
class TokenizerFinder:
    """Loads the tokenizer of a job's tokens from its upstream jobs, or else from the user's file."""

    given: str = ""
    """The file of ``--tokenizer``. Empty if none was given."""

    def __call__(self, job_url: str, sha256: str) -> Tokenizer:
        """Return the tokenizer with the digest ``sha256``. Raises InputError if it cannot be found."""
        tokenizer = None
        if job_url:
            folder = JobFolder(job_url)
            sha256 = sha256 or _read_input_digest(folder)
            tokenizer = find_tokenizer(folder, sha256)
        if tokenizer is None and self.given:
            tokenizer = load_tokenizer(_list_tokenizer(self.given), where=self.given, end_token="")
        if tokenizer is None or sha256 not in ("", tokenizer.sha256):
            raise InputError(
                "the search must decode tokens, but their tokenizer was not found",
                where=job_url or "token shards outside the run's jobs",
                expected=f"the tokenizer {sha256[:12]}",
                fix="add --tokenizer FILE, with the tokenizer.json that made them",
            )
        return tokenizer


@dataclass(frozen=True)
class _TokenizerFile:
    name: str
    url: str


def _list_tokenizer(url: str) -> list[_TokenizerFile]:
    return [_TokenizerFile(info.url, info.url) for info in storage.list_files(storage.absolute(url))]


def _decode_examples(url: str, load: Callable[[str], Tokenizer]) -> Iterator[tuple[Document, int]]:
    """Yield the header and then each example of a file as a document, with its number of tokens.

    A document's position is its line number.
    """
    header, lines = read_file(url)
    yield Document("", "", metadata=header), 0
    if not lines:
        return
    tokenizer = load(header["tokenizer_sha256"])
    for number, example in enumerate(map(Example.parse, lines), 1):
        columns = dict(example.columns)
        sequences = [[*example.prompt, *answer.ids] for answer in example.answers] or [list(example.prompt)]
        text = "\n".join([*map(tokenizer.decode, sequences), *list_strings(columns)])
        yield (
            Document(str(columns.get("id", "")), text, metadata=columns, position=number),
            example.num_tokens,
        )


def _read_input_digest(folder: JobFolder) -> str:
    """Return the tokenizer digest of the first token shard among a job's inputs, or an empty string."""
    urls = (piece.url for pieces in read_inputs(folder).values() for piece in pieces)
    shards = (TokenShard(url) for url in urls if url.endswith(".tokens") and storage.exists(url))
    return next((shard.tokenizer_sha256 for shard in shards), "")
