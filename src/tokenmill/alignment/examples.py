"""Tokenized training examples (a prompt and its answers), and the files that hold them.

``alignment.prepare`` writes the files, and the alignment jobs read them through ``Examples``. Each shard
writes one file per split, with a header line and then one example per line::

    examples/train-00000.jsonl
    examples/heldout-00000.jsonl
"""

import bisect
import functools
import hashlib
import itertools
from array import array
from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Literal

import numpy as np
import numpy.typing as npt
import orjson

from tokenmill import storage
from tokenmill.errors import FormatError, IdentityError, InputError, VersionError
from tokenmill.run_folder.jobs.job import Piece, Task, TaskOutput
from tokenmill.tokens.tokenizer import Tokenizer

PROMPT_SETTINGS = ("system_prompt", "chat_template_kwargs", "has_tools")
"""The settings that determine a prompt, in addition to the chat template and the question."""
_RECORDED_OPTIONS = ("source_weights", "public_weights", "source_rows", "template_date", "max_prompt_tokens")
MESSAGES_COLUMN = "_messages"
"""The column with the messages that the policy reads, if a plain ``prompt`` is only the last of them."""
FORMAT_VERSION = 1
Kind = Literal["conversations", "preferences", "labelled", "prompts"]
Order = Callable[[int], npt.NDArray[np.int64]]
"""A function that returns the order of all examples in an epoch, replacing the plain shuffle."""
SPLITS = ("train", "heldout")
_DESCRIBED_EXAMPLES = 32
_DESCRIBED_PROMPT_TOKENS = 16
_BLOCK_BYTES = 2**26
"""Size of the blocks into which files are split when ranks share the work of indexing them.

Ranks wait for the slowest rank and pad their messages to the longest, so whole files would be too uneven.
"""


@dataclass(frozen=True)
class Answer:
    """Tokens that follow a prompt."""

    ids: Sequence[int]
    """The token ids, at least one."""
    mask: Sequence[int] = ()
    """For each token, 1 if it is scored and 0 if not. Empty means that all tokens are scored."""
    logprobs: Sequence[float] = ()
    """Log-probability of each token under the policy that sampled it. Empty if it was not sampled."""
    reference: float | None = None
    """Log-probability of the answer under the reference model, if it is known."""

    @property
    def num_scored(self) -> int:
        """Number of tokens that are scored."""
        return sum(self.mask) if self.mask else len(self.ids)


@dataclass(frozen=True)
class JoinedAnswer(Answer):
    """An answer made of several concatenated sequences, as from an agent that has edited its history."""

    starts: Sequence[int] = ()
    """The positions in ``ids`` where a new sequence starts, which does not see the prompt or earlier ids."""

    def split(self, prompt: Sequence[int]) -> list["Example"]:
        """Return an example for each sequence."""
        examples = []
        if first_start := self.starts[0]:
            examples.append(Example(prompt, [Answer(self.ids[:first_start], self.mask[:first_start])]))
        for start, end in itertools.pairwise([*self.starts, len(self.ids)]):
            # The tokens before a sequence's first scored token become its prompt.
            prompt_end = self.mask.index(1, start, end)
            examples.append(
                Example(
                    self.ids[start:prompt_end], [Answer(self.ids[prompt_end:end], self.mask[prompt_end:end])]
                )
            )
        return examples


@dataclass(frozen=True)
class CutAnswer(Answer):
    """An answer in a pair whose two sides were truncated at different points of the prompt.

    ``ids`` therefore starts with this answer's own remainder of the prompt.
    """

    first_id: int = 0
    """The token before ``ids``. It replaces the example's prompt, which is a single token."""

    @property
    def num_context(self) -> int:
        """Number of ids before the first one that is scored."""
        return self.mask.index(1)


def read_full_prompt(columns: Mapping[str, Any]) -> str | Sequence[Mapping[str, Any]]:
    """Return the prompt in an example's columns as the policy reads it, with any system message."""
    prompt: str | Sequence[Mapping[str, Any]] = columns.get(MESSAGES_COLUMN) or columns["prompt"]
    return prompt


def without_messages(columns: Mapping[str, Any]) -> dict[str, Any]:
    """Return an example's columns as the user's code gets them."""
    return {name: value for name, value in columns.items() if name != MESSAGES_COLUMN}


def _parse_answer(fields: Mapping[str, Any]) -> Answer:
    if "first_id" in fields:
        return CutAnswer(**fields)
    return JoinedAnswer(**fields) if "starts" in fields else Answer(**fields)


@dataclass(frozen=True)
class Example:
    """A prompt and its answers."""

    prompt: Sequence[int]
    """The prompt's token ids, at least one."""
    answers: Sequence[Answer] = ()
    """The answers to the prompt.

    A conversation has one. A preference has the chosen and the rejected answer. A labelled row has its own
    answer and a mismatched one from another row.
    """
    columns: Mapping[str, Any] = field(default_factory=dict)
    """Columns of the row that a loss or a reward reads."""

    @classmethod
    def parse(cls, line: bytes) -> "Example":
        """Parse one line of an examples file."""
        fields = orjson.loads(line)
        answers = list(map(_parse_answer, fields["answers"]))
        if "group" in fields:
            return GroupedExample(fields["prompt"], answers, fields["columns"], fields["group"])
        return cls(fields["prompt"], answers, fields["columns"])

    @property
    def question_key(self) -> Hashable:
        """A key shared by all examples of one question, which do not count as independent evidence."""
        if self.answers and isinstance(self.answers[0], CutAnswer):
            return tuple(self.answers[0].ids)
        return tuple(self.prompt)

    @property
    def num_tokens(self) -> int:
        """Number of tokens that a model reads, counting the prompt once for each answer."""
        return sum(len(self.prompt) + len(answer.ids) for answer in self.answers) or len(self.prompt)

    @property
    def longest_tokens(self) -> int:
        """Number of tokens of the prompt plus the longest answer."""
        return len(self.prompt) + max((len(answer.ids) for answer in self.answers), default=0)

    def line(self) -> bytes:
        """Return the example as one line of JSON."""
        return orjson.dumps(self, option=orjson.OPT_APPEND_NEWLINE | orjson.OPT_SORT_KEYS)


@dataclass(frozen=True)
class GroupedExample(Example):
    """A held-out example whose near-copies are known."""

    group: int = 0
    """A number that the example shares with its near-copies."""

    @property
    def question_key(self) -> Hashable:
        """The group's number, so that near-copies count as one question."""
        return self.group


def marked_texts(
    example: Example, kind: Kind, tokenizer: Tokenizer, max_characters: int = 0
) -> list[dict[str, Any]]:
    """Render an example as the model sees it, with the tokens that are trained on marked by ⟦ and ⟧.

    Returns ``name``, ``tokens``, ``labels`` and ``text`` for each answer. The text includes special tokens.
    If ``max_characters`` is not 0 and the text is longer, the middle of each marked or unmarked stretch is
    left out, so that all marks remain.
    """
    if kind == "labelled":  # its second answer is that of another row
        names = ["desirable" if example.columns["label"] else "undesirable"]
    else:
        names = ["chosen", "rejected"] if kind == "preferences" else [""]
    rendered = []
    for name, answer in zip(names, example.answers or [Answer(())], strict=False):
        ids = [*([answer.first_id] if isinstance(answer, CutAnswer) else example.prompt), *answer.ids]
        mask = [0] * len(example.prompt) + list(answer.mask or [1] * len(answer.ids))
        text = _marked(ids, mask, tokenizer, max_characters)
        rendered.append({"name": name, "tokens": len(ids), "labels": sum(mask), "text": text})
    return rendered


def _marked(ids: list[int], mask: list[int], tokenizer: Tokenizer, max_characters: int) -> str:
    """Decode ``ids``, with ⟦ and ⟧ around the stretches where ``mask`` is 1."""
    runs = [(is_learned, len(list(run))) for is_learned, run in itertools.groupby(mask)]
    full_text = tokenizer.decode(ids)
    # A shortened stretch keeps this many characters at each of its ends.
    num_kept = len(full_text)
    if 0 < max_characters < len(full_text):
        num_kept = max(20, max_characters // (2 * len(runs)) - 4)
    stretches = []
    start = 0
    num_ids = 0
    previous_ids: list[int] = []
    for is_learned, run_length in runs:
        run_ids = ids[num_ids : num_ids + run_length]
        num_ids += run_length
        # Decoded alone, a stretch would lose its leading space. So decode it after the one before.
        end = start + len(tokenizer.decode(previous_ids + run_ids)) - len(tokenizer.decode(previous_ids))
        previous_ids = run_ids
        text = full_text[start:end]
        start = end
        if len(text) > 2 * num_kept + 3:
            text = f"{text[:num_kept]} … {text[-num_kept:]}"
        stretches.append(f"⟦{text}⟧" if is_learned else text)
    return "".join(stretches)


def read_file(url: str) -> tuple[dict[str, Any], list[bytes]]:
    """Return the header and the remaining lines of an examples file.

    Raises:
        FormatError: the file is not an examples file.
        VersionError: the file has another format version.
    """
    with storage.open_input(url) as file:
        return _header(file.readline(), url), list(file)


def open_output(
    task: Task,
    split: str,
    kind: Kind,
    tokenizer_sha256: str,
    max_tokens: int = 0,
    origin: Mapping[str, Any] | None = None,
) -> TaskOutput:
    """Open a shard's examples file for writing, and write its header.

    ``max_tokens`` is the length limit for a prompt plus one answer, or 0 for none. For ``origin``, see
    ``Examples.origin``.
    """
    file = task.output(f"examples/{split}-{task.shard_name}.jsonl")
    header: dict[str, Any] = {
        "format_version": FORMAT_VERSION,
        "kind": kind,
        "tokenizer_sha256": tokenizer_sha256,
    }
    if origin:
        header["origin"] = origin
    file.write(storage.dump_json(header | ({"max_tokens": max_tokens} if max_tokens else {})))
    return file


def max_tokens_of(urls: Iterable[str]) -> int:
    """Return the largest length limit for a prompt plus one answer in the given examples files.

    If a file's header has no limit, the file is read to find its longest example.

    Raises:
        FormatError: a file is not an examples file.
    """
    max_tokens = 0
    for url in urls:
        with storage.open_input(url) as file:
            if limit := _header(file.readline(), url).get("max_tokens"):
                max_tokens = max(max_tokens, limit)
                continue
            for example in map(Example.parse, file):
                max_tokens = max(max_tokens, example.longest_tokens)
    return max_tokens


def tokenizer_sha256_of(url: str) -> str:
    """Return the SHA-256 of the tokenizer that an examples file was made with.

    Raises:
        FormatError: the file is not an examples file.
    """
    with storage.open_input(url) as file:
        return str(_header(file.readline(), url)["tokenizer_sha256"])


def read_origin(pieces: Sequence[Piece]) -> dict[str, Any]:
    """Return the first shard's record of how its examples were made (see ``Examples.origin``).

    One shard is enough to learn the options of the job that prepared the examples.
    """
    return next(_read_origins(pieces), {})


def read_shared_origin(pieces: Sequence[Piece]) -> dict[str, Any]:
    """Return the merged record of how all shards' examples were made, from the file headers alone.

    See ``Examples.origin`` for its keys.
    """
    return _merge_origins(list(_read_origins(pieces)))


def _read_origins(pieces: Sequence[Piece]) -> Iterator[dict[str, Any]]:
    for piece in pieces:
        if piece.name.rpartition("/")[2].startswith("heldout"):
            with storage.open_input(piece.url) as file:
                header = _header(file.readline(), piece.url)
            yield dict(header.get("origin", {}))


class Examples:
    """Random access to the examples of one split. Only their file offsets are held in memory.

    Args:
        pieces: the files of all splits.
        split: train or heldout.
        kinds: the kinds of examples that the job can use.
        tokenizer_sha256: the digest of the model's tokenizer.
        map_blocks: applies a function to blocks of the files, like ``map``. Ranks may share that work.

    Raises:
        InputError: the files hold another kind of examples, or none to train on.
        FormatError: a file is not an examples file.
        IdentityError: the examples were made with another tokenizer.

    Attributes:
        kind: the kind of the examples.
        max_tokens: the length limit for a prompt plus one answer, or 0 if a file does not record it.
        origin: how the examples were made. Only the held-out split has it, since its files are written
            last. A header may lack it. The keys are:

            * ``files``: the names of the files that the rows came from.
            * each of ``PROMPT_SETTINGS`` that all training rows share.
            * ``has_eval_data``: set if validation rows were given.
            * ``num_copied``: the number of validation examples with a near-copy among the training rows.
            * ``num_repeated``: the number of these whose exact question is among the training rows.
            * ``columns``: as in ``Tuning``.
            * ``lengths``: with ``max_tokens: auto``, the fields of each shard's ``RowLengths``, as a list.
            * each of ``_RECORDED_OPTIONS`` that is set.
    """

    def __init__(
        self,
        pieces: Sequence[Piece],
        split: str,
        kinds: Sequence[Kind],
        tokenizer_sha256: str,
        *,
        map_blocks: Callable[..., Iterable[bytes]] = map,
    ) -> None:
        self.kind = kinds[0]
        files = [piece for piece in pieces if piece.name.rpartition("/")[2].startswith(split)]
        self._urls = [piece.url for piece in files]
        limits = []
        origins = []
        for url in self._urls:
            with storage.open_input(url) as file:
                header = _header(file.readline(), url)
                self.kind = _checked_kind(header, url, kinds, tokenizer_sha256)
                limits.append(header.get("max_tokens", 0))
                origins.append(header.get("origin", {}))
        # Index the files block by block. The first offset of a file is the end of its header line.
        self._offsets = [array("q") for _ in files]
        blocks = [
            (file_index, start)
            for file_index, piece in enumerate(files)
            for start in range(0, max(1, piece.num_bytes), _BLOCK_BYTES)
        ]
        ends = map_blocks(lambda block: _read_line_ends(files[block[0]], block[1]), blocks)
        for (file_index, _), packed in zip(blocks, ends, strict=True):
            self._offsets[file_index].frombytes(packed)
        self.max_tokens: int = max(limits, default=0) if all(limits) else 0
        self.origin = _merge_origins(origins)
        # The number of each file's first example, followed by the total number of examples.
        self._starts = [0, *itertools.accumulate(len(offsets) - 1 for offsets in self._offsets)]
        if split == "train" and not len(self):
            raise InputError(
                "there are no examples to train on",
                where="input examples",
                expected="the examples output of a job with the entry tokenmill.alignment.prepare.run",
                got=", ".join(piece.name for piece in pieces[:4]) or "no files",
                fix="that job's report says why rows were dropped; raise --max-length or lower "
                "--validation-share",
            )

    def __len__(self) -> int:
        return self._starts[-1]

    def read(self, numbers: Iterable[int]) -> list[Example]:
        """Read the examples with the given numbers."""
        examples = []
        for number in numbers:
            file_index = bisect.bisect_right(self._starts, number) - 1
            row = number - self._starts[file_index]
            start, end = self._offsets[file_index][row : row + 2]
            with storage.open_input(self._urls[file_index]) as file:
                file.seek(start)
                examples.append(Example.parse(file.read(end - start)))
        return examples

    def read_lengths(self, start: int, end: int) -> list[int]:
        """Return the token count of each example whose number is in ``range(start, end)``."""
        lengths: list[int] = []
        for file_index, url in enumerate(self._urls):
            first, next_first = self._starts[file_index : file_index + 2]
            if numbers_in_file := range(max(start, first), min(end, next_first)):
                with storage.open_input(url) as file:
                    file.seek(self._offsets[file_index][numbers_in_file.start - first])
                    lengths += map(_count_tokens, itertools.islice(file, len(numbers_in_file)))
        return lengths

    def find_max_tokens(self) -> int:
        """Return ``max_tokens``, reading a file for its longest example if it records no limit."""
        return self.max_tokens or max_tokens_of(self._urls)

    def spread(self, count: int) -> list[Example]:
        """Return at most ``count`` examples, evenly spaced over the split."""
        count = min(count, len(self))
        return self.read(index * len(self) // count for index in range(count))

    def describe(self) -> str:
        """Return the number of examples and a checksum of a sample, by which a resumed job notices others."""
        # The start of a prompt is left out, since a chat template may put today's date there.
        digest = hashlib.sha256()
        for example in self.spread(_DESCRIBED_EXAMPLES):
            digest.update(orjson.dumps(example.prompt[-_DESCRIBED_PROMPT_TOKENS:]))
            digest.update(orjson.dumps([answer.ids for answer in example.answers]))
        return f"{len(self):,} examples with the checksum {digest.hexdigest()[:12]}"

    def batch(self, step: int, size: int, seed: int, *, drop_last: bool = False) -> list[Example]:
        """Return the examples of a step. Steps count from 1, and every epoch is shuffled differently."""
        start = (step - 1) * size
        if drop_last and size <= len(self):
            epoch, batch_index = divmod(step - 1, len(self) // size)
            start = epoch * len(self) + batch_index * size
        return self.draw(start, start + size, seed)

    def draw(self, start: int, end: int, seed: int, order: Order | None = None) -> list[Example]:
        """Return the examples at positions ``start`` to ``end`` of the endless stream of shuffled epochs."""
        order = order or functools.partial(shuffle_epoch, len(self), seed)
        positions = (divmod(number, len(self)) for number in range(start, end))
        return self.read(int(order(epoch)[index]) for epoch, index in positions)


def _count_tokens(line: bytes) -> int:
    """Return ``Example.num_tokens`` for one line of an examples file.

    For an example with one answer, this counts commas, which is faster than parsing.
    """
    prompt_end = line.find(b"]")
    if line.startswith(b'{"prompt":[') and line.startswith(b'],"answers":[{"ids":[', prompt_end):
        answer_end = line.find(b"]", prompt_end + 1)
        if line.startswith(b"}]", line.find(b"}", answer_end)):
            return line.count(b",", 0, answer_end) + 1
    return Example.parse(line).num_tokens


def _read_line_ends(piece: Piece, start: int) -> bytes:
    """Return the end offsets, as int64 bytes, of the lines that end in the block starting at ``start``."""
    end = start + _BLOCK_BYTES
    with storage.open_input(piece.url) as file:
        file.seek(start)
        offsets: Iterator[int] = (start + size for size in itertools.accumulate(map(len, file)))
        if end < piece.num_bytes:
            offsets = itertools.takewhile(lambda offset: offset <= end, offsets)
        return array("q", offsets).tobytes()


def cut_batches(lengths: npt.ArrayLike, batch_tokens: int, seed: int, *, first: int = 0) -> Iterator[int]:
    """Yield the number of examples consumed after 0, 1, 2, … steps of at most ``batch_tokens`` tokens.

    The first step starts after ``first`` examples.

    >>> list(itertools.islice(cut_batches([4, 4, 4], 9, seed=0), 4))
    [0, 2, 4, 6]
    """
    sizes = np.asarray(lengths)
    epochs = (sizes[shuffle_epoch(len(sizes), seed, epoch)].tolist() for epoch in itertools.count())
    stream = itertools.islice(itertools.chain.from_iterable(epochs), first, None)
    free_tokens = 0
    for position, size in enumerate(stream, first):
        if size > free_tokens:
            yield position
            free_tokens = batch_tokens
        free_tokens -= size


def count_whole_draws(num_examples: int, num_drawn: int, seed: int, size: int) -> npt.NDArray[np.int64]:
    """Return how often each example was drawn, if batches of ``size`` use ``drop_last``."""
    per_epoch = num_examples // size * size or num_examples
    counts = np.zeros(num_examples, np.int64)
    for epoch, first in enumerate(range(0, num_drawn, per_epoch)):
        counts[shuffle_epoch(num_examples, seed, epoch)[: min(per_epoch, num_drawn - first)]] += 1
    return counts


def count_draws(
    num_examples: int, num_drawn: int, seed: int, order: Order | None = None
) -> npt.NDArray[np.int64]:
    """Return how often each example occurs among the first ``num_drawn`` that training draws."""
    num_epochs, rest = divmod(num_drawn, num_examples)
    counts = np.full(num_examples, num_epochs, np.int64)
    order = order or functools.partial(shuffle_epoch, num_examples, seed)
    counts[order(num_epochs)[:rest]] += 1
    return counts


def _merge_origins(origins: Sequence[Mapping[str, Any]]) -> dict[str, Any]:
    """Combine the ``origin`` records of all shards. The result is empty if any shard has none."""
    if not origins or not all(origins):
        return {}
    merged: dict[str, Any] = {"files": sorted({name for origin in origins for name in origin["files"]})}
    if any(origin.get("has_eval_data") for origin in origins):
        merged["has_eval_data"] = True
    merged |= {name: origins[0][name] for name in _RECORDED_OPTIONS if name in origins[0]}
    if columns := {key: name for origin in origins for key, name in origin.get("columns", {}).items()}:
        merged["columns"] = columns
    if lengths := [shard for origin in origins for shard in origin.get("lengths", ())]:
        merged["lengths"] = lengths
    for key in ("num_copied", "num_repeated"):
        if count := sum(origin.get(key, 0) for origin in origins):
            merged[key] = count
    for name in PROMPT_SETTINGS:
        # None: a shard without training rows. A shard whose rows differ lacks the key.
        values = [origin[name] for origin in origins if origin.get(name) is not None]
        is_in_all = all(name in origin for origin in origins)
        if values and is_in_all and all(value == values[0] for value in values):
            merged[name] = values[0]
    return merged


@functools.lru_cache(maxsize=2)
def shuffle_epoch(size: int, seed: int, epoch: int) -> npt.NDArray[np.int64]:
    """Return the numbers below ``size`` in the order of an epoch."""
    return np.random.default_rng([seed, epoch]).permutation(size)


def _header(line: bytes, url: str) -> dict[str, Any]:
    """Parse the header line of an examples file, and check its keys and its format version."""
    try:
        header: dict[str, Any] = orjson.loads(line)
        version, _, _ = header["format_version"], header["kind"], header["tokenizer_sha256"]
    except (ValueError, KeyError, TypeError) as error:
        raise FormatError(
            "this is not a tokenmill examples file",
            where=url,
            fix="turn the rows into examples with a job of the entry tokenmill.alignment.prepare.run",
        ) from error
    if version != FORMAT_VERSION:
        raise VersionError(
            "the examples file has an unsupported format version",
            where=url,
            expected=str(FORMAT_VERSION),
            got=str(version),
        )
    return header


def _checked_kind(header: Mapping[str, Any], url: str, kinds: Sequence[Kind], tokenizer_sha256: str) -> Kind:
    """Return the kind of a file's examples, after checking that kind and the file's tokenizer."""
    kind = header["kind"]
    sha256 = header["tokenizer_sha256"]
    if kind not in kinds:
        raise InputError(
            "the examples are of the wrong kind for this training method",
            where=url,
            expected=" or ".join(kinds),
            got=kind,
            fix=f"in the job that prepares them: --set jobs.examples.config.kind={kinds[0]}",
        )
    if sha256 != tokenizer_sha256:
        raise IdentityError(
            "the examples were made with another tokenizer, not with the model's",
            where=url,
            expected=f"sha256 {tokenizer_sha256}",
            got=f"sha256 {sha256}",
            fix="use this model's tokenizer in the job that prepares the examples",
        )
    return kinds[kinds.index(kind)]
