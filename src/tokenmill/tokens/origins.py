"""The tokenizer behind an input before any job runs: read from files, or followed back through the recipe."""

import contextlib
import functools
from collections.abc import Sequence
from dataclasses import dataclass

from tokenmill import moved, storage
from tokenmill.errors import ConfigError, InputError, MissingExtraError
from tokenmill.executors.plan import InputFile
from tokenmill.executors.planning.estimate import InputOrigin
from tokenmill.tokens.files import load_tokenizer
from tokenmill.tokens.ranges import map_reads
from tokenmill.tokens.shards import TokenShard
from tokenmill.tokens.special import END_TOKEN

__all__ = ["Vocabulary", "check_same", "has_entry", "shards_at", "tokenizer_at"]

TRAINER, IMPORTER = "tokenmill.data.tokenize.run_train", "tokenmill.data.tokenize.run_import"
_MAX_LOCAL_SHARDS, _MAX_REMOTE_SHARDS = 20_000, 256
"""Of more shards a sample is checked; the job checks all."""
_PASSED_ON = {
    IMPORTER: "tokenizer",
    "tokenmill.training.checkpointing.pretrained.run_import": "model",
}
"""Entry with the port ``tokenizer`` -> the input that it takes the tokenizer from."""


@dataclass(frozen=True, kw_only=True)
class Vocabulary:
    """A tokenizer, as far as it is known."""

    where: str
    """A file or a job that has it, for messages."""
    size: int = 0
    """Number of ids, or the most that its training will give; 0: unknown."""
    sha256: str = ""
    """Its identity; empty until it is trained."""
    trainer: str = ""
    """Name of the job that will train it."""
    may_shrink: bool = False
    """Whether that job chooses the size by the amount of text."""

    def differs(self, other: "Vocabulary") -> bool:
        """Whether these are two tokenizers; one that is yet to be trained equals no other."""
        return (self.sha256, self.trainer) != (other.sha256, other.trainer)

    def __str__(self) -> str:
        size = f"vocab_size {self.size}, " if self.size else ""
        if self.trainer:
            return f"{size}the tokenizer that job {self.trainer} trains"
        return f"{size}tokenizer {self.sha256[:12]} ({self.where})"


def has_entry(origin: InputOrigin, *entries: str) -> bool:
    """Whether a job with one of these entries writes an input."""
    return moved.first_name(origin.entry) in map(moved.first_name, entries)


def tokenizer_at(origin: InputOrigin | None, end_token: str = END_TOKEN) -> Vocabulary | None:
    """The tokenizer that an input has or will have; None if it cannot be known yet.

    Raises:
        InputError: a recipe input has files, but no tokenizer.
        FormatError: the tokenizer is damaged.
        ConfigError: its end token is unknown.
    """
    if origin is None:
        return None
    if files := origin.files():
        with contextlib.suppress(MissingExtraError):  # the nodes may have what this machine lacks
            return _read(tuple(files.items()), origin.name, end_token, origin.files)
        return None
    if has_entry(origin, TRAINER):
        size, may_shrink = origin.config["vocab_size"], bool(origin.config.get("min_bytes_per_id"))
        return Vocabulary(where=f"job {origin.job}", size=size, trainer=origin.job, may_shrink=may_shrink)
    name = next((name for entry, name in _PASSED_ON.items() if has_entry(origin, entry)), "")
    source = origin.inputs.get(name)
    # a GGUF file has its tokenizer inside, and one beside it may be of another model
    if source is not None and not (
        name == "model" and any(file.endswith(".gguf") for file in source.files())
    ):
        with contextlib.suppress(InputError):
            return tokenizer_at(source, origin.config.get("end_token") or end_token)
    return None


@functools.lru_cache(maxsize=8)
def _read(files: tuple[tuple[str, str], ...], where: str, end_token: str, listing: object) -> Vocabulary:
    """Many jobs share a tokenizer that takes seconds to load; ``listing`` limits that to one plan."""
    pieces = [InputFile(name=name, url=url, num_bytes=0) for name, url in files]
    loaded = load_tokenizer(pieces, where=where, end_token="" if end_token == END_TOKEN else end_token)
    return Vocabulary(where=where, size=loaded.vocab_size, sha256=loaded.sha256)


def shards_at(origin: InputOrigin | None, *, max_read: int = _MAX_LOCAL_SHARDS) -> list[Vocabulary]:
    """The distinct tokenizers of the token shards that an input has or will have, as far as they are known.

    Raises:
        FormatError: a file is no token shard, or is cut.
        VersionError: it is of a newer version.
    """
    if origin is None:
        return []
    config = origin.config
    is_index = has_entry(origin, "tokenmill.data.text_index.run_index")
    if not is_index and (urls := list(origin.files().values())):
        return _of_files(urls, max_read)
    if is_index or has_entry(origin, "tokenmill.data.tokenize.run"):
        found = tokenizer_at(origin.inputs.get(config["tokenizer_input"]), config["end_token"])
        return [found] if found else []
    if has_entry(origin, "tokenmill.tokens.merge.run"):
        return shards_at(origin.inputs.get(config["input"]), max_read=max_read)
    if has_entry(origin, "tokenmill.tokens.megatron.run_import"):
        size, sha256 = config["vocab_size"], config["tokenizer_sha256"].lower()
        return [Vocabulary(where=f"job {origin.job}", size=size, sha256=sha256)]
    return []


def _of_files(urls: Sequence[str], max_read: int) -> list[Vocabulary]:
    is_remote = not all(map(storage.is_local, urls))
    count = min(len(urls), max_read, _MAX_REMOTE_SHARDS if is_remote else max_read)
    chosen = [urls[number * (len(urls) - 1) // max(1, count - 1)] for number in range(count)]
    first_url: dict[tuple[int, str], str] = {}
    for shard in map_reads(TokenShard, chosen, is_remote=is_remote):
        first_url.setdefault((shard.vocab_size, shard.tokenizer_sha256), shard.url)
    return [Vocabulary(where=url, size=size, sha256=sha256) for (size, sha256), url in first_url.items()]


def check_same(found: Sequence[tuple[str, Vocabulary]], *, job: str) -> None:
    """Refuse inputs of a job, given by name, unless they have one tokenizer.

    Raises:
        ConfigError: they have several.
    """
    for name, vocabulary in found[1:]:
        first_name, first = found[0]
        if vocabulary.differs(first):
            trainer = first.trainer or vocabulary.trainer
            given = f", or use the one that exists: --set inputs.{trainer}=TOKENIZER" if trainer else ""
            raise ConfigError(
                "an input is of another tokenizer than the rest",
                where=f"job {job}, input {name}",
                expected=f"as in the input {first_name}: {first}",
                got=str(vocabulary),
                fix=f"give all of them the same tokenizer{given}; token shards are made by "
                "tokenmill run tokens --set inputs.documents=DOCUMENTS --set inputs.tokenizer=TOKENIZER",
            )
