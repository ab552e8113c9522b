r"""Tokenize a repository in StarCoder2's format, optionally with fill in the middle (FIM).

Tokenization uses this module when its option ``repositories`` is set. A *marker* is one of the special tokens
below. PSM is the order prefix, suffix, middle, and SPM is suffix, prefix, middle.

    with metadata   <repo_name>NAME<file_sep>PATH\nCODE<file_sep>PATH\nCODE ... <|endoftext|>
    without         <file_sep>CODE<file_sep>CODE ... <|endoftext|>
    a file as PSM   <fim_prefix>PATH\nPREFIX<fim_suffix>SUFFIX<fim_middle>MIDDLE
    a file as SPM   <fim_prefix><fim_suffix>SUFFIX<fim_middle>PATH\nPREFIX MIDDLE

Lozhkov et al. 2024, "StarCoder 2 and The Stack v2", arXiv 2402.19173; Bavarian et al. 2022, "Efficient
Training of Language Models to Fill in the Middle", arXiv 2207.14255: a file is cut at two random characters,
and SPM is the second variant, which reads as PSM with an empty prefix.
"""

import functools
import random
import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass

import numpy as np

from tokenmill.config.values import check_range
from tokenmill.data.code.parts import repository_of, split_files
from tokenmill.data.document import Document
from tokenmill.errors import ConfigError
from tokenmill.executors.planning.estimate import InputOrigin
from tokenmill.tokens.engine import Encoded
from tokenmill.tokens.origins import tokenizer_at
from tokenmill.tokens.tokenizer import Tokenizer

_Item = str | int
"""A piece of text that is still to be tokenized, or the token id of a marker."""


@dataclass(frozen=True, kw_only=True)
class RepositoryLayout:
    """The arrangement of a repository's files in the token stream.

    A token given as ``<name>`` is also found if the tokenizer spells it ``<|name|>``.
    """

    metadata_rate: float = 0.5
    """Share of the documents that have the repository's name and the paths of its files."""
    fim_rate: float = 0.0
    """Share of the files that are rearranged for fill in the middle."""
    spm_rate: float = 0.5
    """Share of the fill-in-the-middle files in the order suffix, prefix, middle (SPM).

    The others have the order prefix, suffix, middle (PSM).
    """
    seed: int = 0
    """Seed of the random choices and cut points. They do not depend on the sharding."""
    repository_token: str = "<repo_name>"  # noqa: S105
    """Token before the name of a repository."""
    file_token: str = "<file_sep>"  # noqa: S105
    """Token before each file."""
    prefix_token: str = "<fim_prefix>"  # noqa: S105
    """Token before the prefix."""
    suffix_token: str = "<fim_suffix>"  # noqa: S105
    """Token before the suffix."""
    middle_token: str = "<fim_middle>"  # noqa: S105
    """Token before the middle."""

    def __post_init__(self) -> None:
        check_range(self, "metadata_rate", "fim_rate", "spm_rate", at_least=0, at_most=1)

    def find_markers(self, added_tokens: Sequence[str]) -> dict[str, str]:
        """Map each token option that is in use to its spelling among a tokenizer's added tokens.

        Raises:
            ConfigError: the tokenizer lacks one of these tokens.
        """
        options = ["file_token"]
        options += ["repository_token"] if self.metadata_rate else []
        options += ["prefix_token", "suffix_token", "middle_token"] if self.fim_rate else []
        markers = {}
        for option in options:
            name = getattr(self, option)
            found = [spelling for spelling in (name, f"<|{name[1:-1]}|>") if spelling in added_tokens]
            if not found:
                raise ConfigError(
                    f"the tokenizer has no special token {name}",
                    where=f"repositories.{option}",
                    got=" ".join(added_tokens[:12]) or "no special tokens",
                    fix="tokenize paths and files as plain text: --set jobs.JOB.config.repositories=null; or "
                    f"name a token that it has: --set jobs.JOB.config.repositories.{option}=TOKEN",
                )
            markers[option] = found[0]
        return markers


@functools.lru_cache(maxsize=1)
def list_added_tokens(tokenizer: Tokenizer) -> Mapping[str, tuple[int, bool]]:
    """Map each added token to its id and whether it is special. No text encodes to a special token."""
    tokens = tokenizer.added_tokens()
    return {token.content: (number, token.special) for number, token in sorted(tokens.items())}


def check_tokenizer_input(
    layout: RepositoryLayout | None, origin: InputOrigin | None, end_token: str
) -> None:
    """Check while planning that a job's tokenizer has, or will be trained with, the layout's tokens.

    Raises:
        ConfigError: a token is missing. The errors of ``tokenizer_at`` are passed on too.
    """
    vocabulary = tokenizer_at(origin, end_token)
    if layout is None or origin is None or vocabulary is None:
        return
    if vocabulary.load:
        layout.find_markers(list(list_added_tokens(vocabulary.load())))
    elif vocabulary.trainer and "special_tokens" in origin.options:
        layout.find_markers(origin.options["special_tokens"])


def encode_repositories(parts: Sequence[Document], layout: RepositoryLayout, tokenizer: Tokenizer) -> Encoded:
    """Return the token ids of repository documents in the given layout, without end tokens.

    Raises:
        ConfigError: the tokenizer lacks a token.
        FormatError: a document is not a part of a repository, as ``grouping.run_join`` writes it.
    """
    added_tokens = list_added_tokens(tokenizer)
    markers = layout.find_markers(list(added_tokens))
    marker_ids = {option: added_tokens[name][0] for option, name in markers.items()}
    # Qwen's markers are not special tokens, so a file that mentions one would encode to that marker. To
    # prevent this, split the text after the marker's first character.
    non_special_markers = [
        name for name, (_, is_special) in added_tokens.items() if not is_special and _is_marker(name, markers)
    ]
    split_pattern = "|".join(
        f"(?<={re.escape(name[0])})(?={re.escape(name[1:])})" for name in non_special_markers
    )
    documents = [list(_cut_texts(_arrange(part, layout, marker_ids), split_pattern)) for part in parts]
    # Encode all texts in one call, then put the marker ids back between them.
    encoded = tokenizer.encode_flat([item for items in documents for item in items if isinstance(item, str)])
    texts = map(encoded.text, range(len(encoded)))
    arrays = (
        [next(texts) if isinstance(item, str) else np.array([item], np.uint32) for item in items]
        for items in documents
    )
    return Encoded.of([np.concatenate(id_arrays) for id_arrays in arrays])


def _is_marker(name: str, markers: Mapping[str, str]) -> bool:
    return name in markers.values() or name.strip("<|>").startswith(("fim_", "repo_name"))


def _cut_texts(items: Iterator[_Item], pattern: str) -> Iterator[_Item]:
    for item in items:
        yield from re.split(pattern, item) if pattern and isinstance(item, str) else [item]


def _arrange(part: Document, layout: RepositoryLayout, ids: Mapping[str, int]) -> Iterator[_Item]:
    """Yield the texts and marker ids of one repository document, in their final order."""
    rng = random.Random(f"{layout.seed} {part.id}")
    has_metadata = rng.random() < layout.metadata_rate
    name = repository_of(part) if has_metadata else ""
    if name:
        yield from (ids["repository_token"], name)
    for path, content in split_files(part):
        yield ids["file_token"]
        path_line = f"{path}\n" if has_metadata else ""
        if rng.random() >= layout.fim_rate:
            yield path_line + content
            continue
        # Fill in the middle: cut the file at two random characters, and use the order SPM or PSM.
        start, end = sorted(int(rng.random() * (len(content) + 1)) for _ in range(2))
        prefix = path_line + content[:start]
        yield ids["prefix_token"]
        if rng.random() < layout.spm_rate:
            yield from (ids["suffix_token"], content[end:], ids["middle_token"], prefix, content[start:end])
        else:
            yield from (prefix, ids["suffix_token"], content[end:], ids["middle_token"], content[start:end])
