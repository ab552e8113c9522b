"""Show tokenized documents as the model will see them, with token and document boundaries.

``tokenmill inspect`` uses this module to decode the first few documents of a job's token shards. On its HTML
page, neighbouring tokens get alternating colours.
"""

import logging
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from tokenmill.errors import InputError
from tokenmill.run_folder.files.marks import released_ports
from tokenmill.run_folder.ledger import JobFolder, input_files
from tokenmill.run_folder.reporting.markup import Html, join, tag
from tokenmill.tokens.files import load_tokenizer
from tokenmill.tokens.shards import TokenShard
from tokenmill.tokens.tokenizer import Tokenizer

EXTENSION = ".tokens"
STYLE = """
.tokens span { border-radius: 3px; white-space: pre-wrap } .tokens span:nth-child(odd) {
  background: color-mix(in srgb, var(--p0) 22%, transparent) } .tokens span:nth-child(even) {
  background: color-mix(in srgb, var(--p1) 22%, transparent) }
"""
_MAX_FILES = 20
"""Maximum number of shards that are inspected in one output."""
_MAX_TOKENS = 400
"""Maximum number of tokens that are shown of one document."""
_log = logging.getLogger(__name__)


@dataclass(frozen=True, kw_only=True)
class TokenView:
    """Sample documents and counts from one output (port) of a job that writes token shards."""

    job: str
    port: str
    num_shards: int
    documents: int
    """Number of documents in the inspected shards."""
    tokens: int
    """Number of tokens in the inspected shards, including end tokens."""
    looked_at: int
    """Number of inspected shards."""
    samples: Sequence[tuple[str, Sequence[str], int]]
    """For each sample document: its location, the texts of its first tokens, and its token count."""


def token_views(name: str, folder: JobFolder, num_documents: int) -> list[TokenView]:
    """Return a view of each output of a complete job that holds token shards.

    Each view has up to ``num_documents`` samples. The list is empty if none of the job's inputs has a
    tokenizer.
    """
    outputs_by_port: dict[str, list[Any]] = {}
    deleted_ports = released_ports(folder.url)
    for output in (folder.manifest() or {}).get("outputs", ()):
        port = output["name"].partition("/")[0]
        if output["name"].endswith(EXTENSION) and port not in deleted_ports:
            outputs_by_port.setdefault(port, []).append(output)
    tokenizer = _tokenizer_of(folder) if outputs_by_port else None
    if tokenizer is None:
        return []
    return [
        _view(name, port, folder, outputs, tokenizer, num_documents)
        for port, outputs in outputs_by_port.items()
    ]


def _tokenizer_of(folder: JobFolder) -> Tokenizer | None:
    """Load the tokenizer from the first input of a job that has one, or return None."""
    input_errors = []
    for name, source in folder.sources.items():
        try:
            files = input_files(source, name)
        except InputError as error:  # the documents may be gone, and only the tokenizer is needed
            input_errors.append(f"input {name}: {error}")
            continue
        if any(file.name.endswith("tokenizer.json") for file in files):
            return load_tokenizer(files)
    if input_errors:
        _log.warning("the tokens of job %s are not shown: %s", folder.job.name, "\n".join(input_errors))
    return None


def _view(
    name: str, port: str, folder: JobFolder, outputs: Sequence[Any], tokenizer: Tokenizer, num_documents: int
) -> TokenView:
    """Count the documents and tokens in the first shards of an output, and decode a few documents."""
    samples: list[tuple[str, Sequence[str], int]] = []
    total_documents = 0
    total_tokens = 0
    inspected = outputs[:_MAX_FILES]
    for output in inspected:
        shard = TokenShard(folder.at(output["path"]))
        total_documents += len(shard)
        total_tokens += shard.num_tokens
        num_missing_samples = num_documents - len(samples)
        for index in range(min(len(shard), num_missing_samples)):
            ids = [int(token) for token in shard.document(index)]
            where = f"{output['name']}, document {index}"
            samples.append((where, pieces(tokenizer, ids[:_MAX_TOKENS]), len(ids)))
    return TokenView(
        job=name,
        port=port,
        num_shards=len(outputs),
        documents=total_documents,
        tokens=total_tokens,
        looked_at=len(inspected),
        samples=samples,
    )


def pieces(tokenizer: Tokenizer, ids: Sequence[int]) -> list[str]:
    """Decode token ids into one text per token, joining tokens that together encode one character."""
    texts: list[str] = []
    pending: list[int] = []
    for token in ids:
        pending.append(token)
        text = tokenizer.decode(pending)
        # An incomplete character decodes to U+FFFD. UTF-8 has at most four bytes per character, so stop
        # waiting for the rest after more than four tokens.
        if "\ufffd" not in text or len(pending) > 4:
            texts.append(text)
            pending = []
    return [*texts, tokenizer.decode(pending)] if pending else texts


def html_of(view: TokenView) -> Html:
    """Render a view's counts and sample documents as HTML."""
    mean_length = f"{view.tokens / max(view.documents, 1):,.0f} tokens per document"
    scope = "" if view.looked_at == view.num_shards else f" in {view.looked_at} of them"
    facts = (
        f"{view.num_shards:,} shards; {view.documents:,} documents, {view.tokens:,} tokens{scope}; "
        f"{mean_length}"
    )
    articles = join(*(_article(where, texts, num_tokens) for where, texts, num_tokens in view.samples))
    title = tag("h3", view.port)
    return join(title, tag("p.quiet", facts), tag("div.samples", articles))


def _article(where: str, texts: Sequence[str], num_tokens: int) -> Html:
    spans = join(*(tag("span", text) for text in texts))
    more = f" … ({num_tokens:,} tokens)" if num_tokens > len(texts) else ""
    return tag("article", tag("h4", where), tag("blockquote.tokens", spans, more))
