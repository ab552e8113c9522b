"""Find out which tokenizer a job's input will have, before any job runs.

The checks that run while a recipe is planned use this module to detect mismatched tokenizers. If the input's
files exist, the tokenizer is read from them. Otherwise it is predicted from the job that will write the
input, and from that job's own inputs.
"""

import contextlib
import functools
import json
import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field

from tokenmill import storage
from tokenmill.errors import ConfigError, InputError, MissingExtraError
from tokenmill.executors.planning.estimate import InputOrigin
from tokenmill.run_folder.listing.input_files import InputFile
from tokenmill.tokens.files import load_tokenizer
from tokenmill.tokens.foreign import declaration_fix, split_input
from tokenmill.tokens.new_tokens import ADD_TOKENS_FIX, GrownTokenizer, NewTokens, add_tokens
from tokenmill.tokens.ranges import map_reads
from tokenmill.tokens.shards import TokenShard, has_cut_document, list_foreign_layouts, open_shard
from tokenmill.tokens.special import END_TOKEN
from tokenmill.tokens.tokenizer import Tokenizer

# Beyond this many shards only a sample is checked, so that planning stays fast. The job checks them all.
_MAX_LOCAL_SHARDS = 20_000
_MAX_REMOTE_SHARDS = 256  # each costs a request
_MAX_SHOWN_NAMES = 5


@dataclass(frozen=True, kw_only=True)
class Vocabulary:
    """The facts that planning knows about a tokenizer, which may not have been trained yet."""

    where: str
    """The file or job that the tokenizer comes from, for messages."""
    size: int = 0
    """The vocabulary size, or its upper limit if the tokenizer is not trained yet. 0 if unknown."""
    sha256: str = ""
    """The digest that identifies the tokenizer. Empty until it is trained."""
    trainer: str = ""
    """The name of the job that will train the tokenizer, if any."""
    may_shrink: bool = False
    """Whether the training job may choose a smaller vocabulary, depending on the amount of text."""
    load: Callable[[], Tokenizer] | None = field(default=None, compare=False, repr=False)
    """Loads the tokenizer. None if it does not exist yet, or only its digest is known."""
    find_vocabulary_sha256: Callable[[], str] | None = field(default=None, compare=False, repr=False)
    """Returns ``Tokenizer.vocabulary_sha256`` when there is no ``load``, or "" if that is unknown."""
    stated_names: Mapping[str, str] = field(default_factory=dict, compare=False)
    """Maps each tokenizer name that the token files record to the URL of one such file."""
    max_chunk_tokens: int = field(default=0, compare=False)
    """The greatest common divisor of the lengths of the datatrove token files, or 0 if there are none.

    Such files may hold shuffled chunks of equal length, which is then at most this number of tokens.
    """
    has_cut_document: bool = field(default=False, compare=False)
    """Whether a token file ends within a document, which confirms that it holds chunks."""
    num_tokens: int = field(default=0, compare=False)
    """Total tokens in the token files, extrapolated if only a sample was read. 0 if unknown."""

    def has_same_ids(self, other: "Vocabulary") -> bool:
        """Return whether both tokenizers are known to map the same ids to the same tokens."""
        digests = set()
        for vocabulary in (self, other):
            if vocabulary.find_vocabulary_sha256:
                digests.add(vocabulary.find_vocabulary_sha256())
            else:
                digests.add(vocabulary.load().vocabulary_sha256 if vocabulary.load else "")
        return len(digests) == 1 and "" not in digests

    def differs(self, other: "Vocabulary") -> bool:
        """Return whether two tokenizers differ.

        A tokenizer that is not trained yet equals only the one from the same training job.
        """
        return (self.sha256, self.trainer) != (other.sha256, other.trainer)

    def __str__(self) -> str:
        size = f"vocab_size {self.size}, " if self.size else ""
        if self.trainer:
            return f"{size}the tokenizer that job {self.trainer} trains"
        return f"{size}tokenizer {self.sha256[:12]} ({self.where})"


def tokenizer_at(origin: InputOrigin | None, end_token: str = END_TOKEN) -> Vocabulary | None:
    """Return the tokenizer that an input has or will have, or None if it cannot be known yet.

    Raises:
        InputError: a recipe input has files, but no tokenizer.
        FormatError: the tokenizer is damaged.
        ConfigError: its end token is unknown.
    """
    if origin is None:
        return None
    if files := origin.files():
        return _read_tokenizer(tuple(files.items()), origin.name, end_token, origin.files)
    if origin.role.name == "tokenizer":
        return Vocabulary(
            where=f"job {origin.job}",
            size=origin.option("vocab_size", 0),
            trainer=origin.job,
            may_shrink=bool(origin.options.get("min_bytes_per_id")),
        )
    if origin.role.name == "new_tokens":
        return _predict_grown(origin, end_token)
    with contextlib.suppress(InputError):  # a model need not come with a tokenizer
        return _find_copied_tokenizer(origin, origin.option("end_token", "") or end_token)
    return None


def new_tokens_of(origin: InputOrigin) -> NewTokens:
    """Return the tokens that a job with the role ``new_tokens`` adds."""
    names = ("tokens", "special_tokens", "stop_tokens")
    return NewTokens(**{name: tuple(origin.options.get(name) or ()) for name in names})


def grown_tokenizer_at(
    origin: InputOrigin | None, new: NewTokens, end_token: str = END_TOKEN
) -> GrownTokenizer | None:
    """Return an input's tokenizer with new tokens added, or None if the tokenizer is unknown.

    Raises the same errors as ``add_tokens``.
    """
    old = tokenizer_at(origin, end_token)
    return _grow(old.load, new) if old and old.load else None


@functools.lru_cache(maxsize=2)
def _grow(load: Callable[[], Tokenizer], new: NewTokens) -> GrownTokenizer:
    return add_tokens(load(), new)


def _predict_grown(origin: InputOrigin, end_token: str) -> Vocabulary | None:
    """Return the tokenizer that a ``new_tokens`` job will write, or None if its input is unknown."""
    grown = grown_tokenizer_at(origin.inputs.get("tokenizer"), new_tokens_of(origin), end_token)
    if grown is None:
        return None
    tokenizer = grown.tokenizer
    return Vocabulary(
        where=f"job {origin.job}", size=tokenizer.vocab_size, sha256=tokenizer.sha256, load=lambda: tokenizer
    )


def _find_copied_tokenizer(origin: InputOrigin, end_token: str) -> Vocabulary | None:
    """Return the tokenizer that a job copies from one of its inputs."""
    if "adapter" in origin.inputs:  # only the adapter's tensors show whether it adds tokens
        return None
    source = origin.inputs.get(origin.role.tokenizer_from)
    if source is None or origin.role.name != "import" or not source.files():
        return tokenizer_at(source, end_token)
    if any(name.endswith(".gguf") for name in source.files()):
        return None  # the tokenizer is inside the GGUF file, and a tokenizer.json may be another model's
    # Of several files with one name, the last is read. The import prefers tokenizer.json to
    # onnx/tokenizer.json, so the least nested file must come last.
    deepest_first = sorted(source.files().items(), key=lambda file: -file[1].count("/"))
    return _read_tokenizer(tuple(deepest_first), source.name, end_token, source.files)


@functools.lru_cache(maxsize=8)
def _read_tokenizer(
    files: tuple[tuple[str, str], ...], where: str, end_token: str, listing: object
) -> Vocabulary | None:
    """Load and describe the tokenizer in ``files``, which are pairs of name and URL.

    Many jobs share a tokenizer that takes seconds to load, so the result is cached. ``listing`` is new in
    each plan, so a later plan reads the files again.
    """
    pieces = [InputFile(name=name, url=url, num_bytes=0) for name, url in files]
    named_end = "" if end_token == END_TOKEN else end_token
    load = functools.partial(load_tokenizer, pieces, where=where, end_token=named_end, is_lazy=True)
    try:
        loaded = load()
    except MissingExtraError:  # the nodes may have a package that this machine lacks
        return None
    return Vocabulary(where=where, size=loaded.vocab_size, sha256=loaded.sha256, load=load)


def shards_at(origin: InputOrigin | None, *, max_read: int = _MAX_LOCAL_SHARDS) -> list[Vocabulary]:
    """Return the distinct tokenizers of the token shards that an input has or will have, if known.

    Raises:
        FormatError: a file is not a token shard, or is truncated.
        VersionError: a shard has a newer format version.
    """
    if origin is None:
        return []
    role = origin.role.name
    # The files of a text index are not token shards, so its tokenizer is always taken from its job.
    if role != "text_index":
        urls = list(origin.files().values())
        if urls:
            return _read_shard_headers(urls, max_read)
    if role in ("tokens", "text_index"):
        source = origin.inputs.get(origin.option("tokenizer_input", "tokenizer"))
        found = tokenizer_at(source, origin.option("end_token", END_TOKEN))
        return [found] if found else []
    if role == "tokens_merge":
        return shards_at(origin.inputs.get(origin.option("input", "tokens")), max_read=max_read)
    if role == "tokens_import":
        sha256 = origin.option("tokenizer_sha256", "")
        if sha256:
            size = origin.option("vocab_size", 0)
            return [Vocabulary(where=f"job {origin.job}", size=size, sha256=sha256.lower())]
    return []


def _read_shard_headers(urls: Sequence[str], max_read: int) -> list[Vocabulary]:
    """Return the distinct tokenizers of an evenly spaced sample of shards, from the first to the last."""
    try:
        urls, declared = split_input(urls)
    except MissingExtraError:  # the nodes may have a package that this machine lacks
        return []
    is_remote = not all(map(storage.is_local, urls))
    num_sampled = min(len(urls), max_read, _MAX_REMOTE_SHARDS if is_remote else max_read)
    last_index = len(urls) - 1
    chosen = [urls[sample * last_index // max(1, num_sampled - 1)] for sample in range(num_sampled)]
    by_tokenizer: dict[tuple[int, str], list[TokenShard]] = {}
    for shard in map_reads(lambda url: open_shard(url, declared), chosen, is_remote=is_remote):
        by_tokenizer.setdefault((shard.vocab_size, shard.tokenizer_sha256), []).append(shard)
    name = declared.tokenizer_name if declared else ""
    return [_build_vocabulary(shards, len(urls) / num_sampled, name) for shards in by_tokenizer.values()]


def _build_vocabulary(
    shards: Sequence[TokenShard], files_per_sampled: float, declared_name: str
) -> Vocabulary:
    layouts = list_foreign_layouts(shards)
    stated_names = {layout.tokenizer_name: url for url, layout in layouts.items() if layout.tokenizer_name}
    return Vocabulary(
        where=shards[0].url,
        size=shards[0].vocab_size,
        sha256=shards[0].tokenizer_sha256,
        stated_names={declared_name: shards[0].url} if declared_name else stated_names,
        max_chunk_tokens=math.gcd(
            *(layout.num_tokens for layout in layouts.values() if layout.may_be_chunked)
        ),
        has_cut_document=has_cut_document(shards),
        num_tokens=round(files_per_sampled * sum(shard.num_tokens for shard in shards)),
    )


def _check_stated_names(found: Sequence[tuple[str, Vocabulary]], job: str) -> None:
    """Raise ConfigError if the metadata of a job's token files names several tokenizers."""
    stated = {name: url for _, vocabulary in found for name, url in vocabulary.stated_names.items()}
    if len(stated) < 2:
        return
    listed = [f"{name!r} for {url}" for name, url in stated.items()][:_MAX_SHOWN_NAMES]
    declare = declaration_fix(f'"tokenizer_name": {json.dumps(min(stated))}')
    raise ConfigError(
        f"the metadata of the token files names {len(stated)} tokenizers, but a job reads all files with one",
        where=f"job {job}",
        got=" and ".join(listed),
        fix="tokenize again: tokenmill run tokens --documents DOCUMENTS --tokenizer TOKENIZER; "
        f"if these are names of the same tokenizer: {declare}",
    )


def check_same(found: Sequence[tuple[str, Vocabulary]], *, job: str) -> None:
    """Check that all inputs of a job have the same tokenizer.

    ``found`` holds pairs of input name and tokenizer.

    Raises:
        ConfigError: the inputs have different tokenizers.
    """
    for name, vocabulary in found[1:]:
        first_name, first = found[0]
        if vocabulary.differs(first):
            raise ConfigError(
                "all inputs of a job must share one tokenizer, but this input uses another tokenizer",
                where=f"job {job}, input {name}",
                expected=f"as in the input {first_name}: {first}",
                got=str(vocabulary),
                fix=_suggest_fix(first_name, first, name, vocabulary),
            )
    _check_stated_names(found, job)


def _suggest_fix(first_name: str, first: Vocabulary, name: str, vocabulary: Vocabulary) -> str:
    """Return the ``fix:`` text for an input whose tokenizer differs from that of the job's first input."""
    fix = "give all inputs the same tokenizer"
    trainer = first.trainer or vocabulary.trainer
    if trainer:
        fix += f", or use the existing tokenizer: --set inputs.{trainer}=TOKENIZER"
    inputs_without_shards = {"checkpoint", "tokenizer", "examples", "reference", "teacher"}
    if name in inputs_without_shards and first_name in inputs_without_shards:
        fix += (
            "; the tokenizer of a Hugging Face folder or a GGUF file is used if inputs.tokenizer is omitted"
        )
    else:
        fix += "; token shards are made by tokenmill run tokens --documents DOCUMENTS --tokenizer TOKENIZER"
    if first_name == "checkpoint" and vocabulary.size > first.size:
        fix += f"; {ADD_TOKENS_FIX}"
    return fix
