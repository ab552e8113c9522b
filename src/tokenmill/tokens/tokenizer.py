"""Byte-level BPE tokenizers (arXiv:1508.07909, section 3.2) in the file format of Hugging Face.

Training and decoding use ``tokenizers``; jobs get the same files faster from ``data.vocabulary``. Encoding
uses ``gigatoken``, many times faster, if it agrees with ``tokenizers`` on probe texts (see ``engine``); else
``tokenizers`` (see ``engine.windows``).
"""

import copy
import datetime
import functools
import hashlib
import json
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from types import MappingProxyType
from typing import Any, Literal

import numpy as np
from numpy.typing import NDArray

from tokenmill import storage
from tokenmill.base.internals import require_internal
from tokenmill.config.values import check_range
from tokenmill.errors import ConfigError, FormatError, InputError, MissingExtraError
from tokenmill.native.memory import release_freed_memory
from tokenmill.storage.git_lfs import refuse_pointer
from tokenmill.tokens.chat.defaults import PromptDefaults
from tokenmill.tokens.engine import Encoded, FastEngine, has_huge_word, is_fast_safe, strip_ascii
from tokenmill.tokens.engine.added_tokens import AddedTokens
from tokenmill.tokens.engine.windows import encode_in_windows, encode_texts
from tokenmill.tokens.interruptible import interruptible
from tokenmill.tokens.special import END_TOKEN, companions, read_special

__all__ = ["END_TOKEN", "MAX_TRAINED_WORD", "Tokenizer", "TrainOptions", "tokenizers_package", "train"]

# Qwen2's pre-tokenizer: a word takes at most one leading symbol; the rule for digits is a parameter.
_WORDS = (
    r"(?i:'s|'t|'re|'ve|'m|'ll|'d)|[^\r\n\p{{L}}\p{{N}}]?\p{{L}}+|{numbers}"
    r"| ?[^\s\p{{L}}\p{{N}}]+[\r\n]*|\s*[\r\n]+|\s+(?!\S)|\s+"
)
_NUMBERS = {"single": r"\p{N}", "triples": r"\p{N}{1,3}", "whole": r"\p{N}+"}

MAX_TRAINED_WORD = 1000
"""Characters of the longest word that is trained on whole. Longer ones, such as genes or unpunctuated
Chinese, are split, because training time is quadratic in word length."""

_MAX_ADDED_WORDS = 1000
"""Searching a text for more added tokens than this takes longer than ``tokenizers`` needs to encode it. Tags
such as Gemma's thousands of ``<unused…>`` do not count: the search tries them only at a bracket."""

_MAX_LAZY_CHARACTERS = 200_000
"""``tokenizers`` encodes about so much text in the time that the fast encoder takes to load."""

_PROBES = (
    "",
    "A plain line, with 1234567890 digits and a year: 2024.\n",
    "  indented\n\n\n\ttabs\r\n trailing   ",
    "don't WE'LL it's I'M",
    "Grüße, 你好世界! ١٢٣ ½ ⅷ 🙂🙂🏽 e\u0301 \u00a0x\u200b\u2028y ไทย",
    f"text with {END_TOKEN} inside",
    "x = {'a': [1.5e-3, 0xFF]}  # comment\nif x != y: return ~x",
)


def tokenizers_package() -> Any:
    """Import ``tokenizers`` lazily: engines that are given ids do not need it."""
    try:
        import tokenizers
    except ImportError as error:
        raise MissingExtraError.of("tokenizers", "text", "tokens.tokenizer") from error
    require_internal("tokenizers.trainers", "tokens.tokenizer")  # release 1.0 lacks it, and much else
    return tokenizers


def _switch_off_options(backend: Any) -> str:
    """Switch off truncation and padding; returns what was on, in words."""
    found = [f"truncation at {backend.truncation['max_length']} tokens"] if backend.truncation else []
    found += ["padding"] if backend.padding else []
    backend.no_truncation()
    backend.no_padding()
    return " and ".join(found)


@functools.lru_cache(maxsize=1)
def _parse(kind: Any, data: bytes) -> tuple[Any, str]:
    """Return a backend that must not be changed, and its ignored options.

    The last one is kept, since several checks of a plan and several parts of a job load the same file.
    """
    backend = kind.from_str(data.decode())
    ignored = _switch_off_options(backend)
    backend.encode_special_tokens = True
    return backend, ignored


@functools.lru_cache(maxsize=1)
def _find_vocab_size(backend: Any) -> int:
    return int(max(backend.get_vocab(with_added_tokens=True).values())) + 1


_preloaded: dict[bytes, FastEngine | None] = {}
"""The fast encoder of the last ``preload_tokenizer``, until a tokenizer of this process takes it."""


def preload_tokenizer(data: bytes) -> None:
    """Do the slow part of loading a ``tokenizer.json``, for all later forks of this process.

    Each fork runs the probes itself, since they start threads.
    """
    backend, _ = _parse(tokenizers_package().Tokenizer, data)
    _find_vocab_size(backend)
    if data not in _preloaded:
        _preloaded.clear()
        _preloaded[data] = FastEngine.load(data)
        release_freed_memory()  # every fork would inherit what the parsers have freed


class Tokenizer:
    """Text to ids and back.

    Special tokens that occur in a text are encoded as plain text, so that no document can end another.
    Truncation and padding that were saved in the file are off, as in transformers. The file itself is not
    changed, since shards and checkpoints name it by its digest.

    Args:
        data: bytes of a ``tokenizer.json``.
        where: where they came from, for messages.
        end_token: the token that ends a document; empty: the one that the tokenizer's own files name.
        files: name -> content of its companion files, see ``tokens.special``.
        is_lazy: load the fast encoder only once there is enough text to pay for that.

    Raises:
        FormatError: the bytes are not a tokenizer, or its files are damaged.
        ConfigError: there is no such end token.

    Attributes:
        data: bytes of the ``tokenizer.json``.
        end_id: id of the token that ends a document.
        special: further special tokens, and the chat template.
        prompt_defaults: what its conversations get where they state nothing. It is empty, also if
            ``special`` has those of an export, until ``with_prompt_defaults`` chooses some.
        completes_tools: whether every tool is rendered with a description and parameters, see ``chat.begun``.
        template_time: the time that a chat template gets for now; None: that of the clock.
        ignored_options: the truncation and padding that the file holds, in words; empty if it has none.
        encoder: name of the package that encodes.
        encoder_note: why it is not the fast one; empty if it is.
        num_slow_bytes: the text that the fast encoder has left to ``tokenizers`` so far.
    """

    def __init__(
        self,
        data: bytes,
        *,
        where: str = "tokenizer",
        end_token: str = "",
        files: Mapping[str, bytes] = MappingProxyType({}),
        is_lazy: bool = False,
    ) -> None:
        self.data, self._files = data, files
        tokenizers = tokenizers_package()
        try:
            self._tokenizer, self.ignored_options = _parse(tokenizers.Tokenizer, data)
        except Exception as error:  # tokenizers raises Exception itself
            refuse_pointer(data, where)
            raise FormatError("this is not a tokenizer.json", where=where, got=str(error)) from error
        self.special = read_special(self._tokenizer, files, where=where, end_token=end_token)
        self.end_id = self.special.end_id
        self.prompt_defaults = PromptDefaults()
        self.completes_tools = False
        self.template_time: datetime.datetime | None = None
        self.num_slow_bytes = 0
        self._added = AddedTokens(self.added_tokens(), data)
        self._fast: FastEngine | None = None
        self._lazy_characters = _MAX_LAZY_CHARACTERS if is_lazy else 0
        if is_lazy:
            self._disable_fast("too little text has been encoded to load gigatoken")
        else:
            self._load_fast()

    def _load_fast(self) -> None:
        self._fast = _preloaded.pop(self.data, None) or FastEngine.load(self.data)
        self.encoder, self.encoder_note = "gigatoken", ""
        if self._fast is None:
            self._disable_fast("gigatoken is missing or does not know this kind of tokenizer")
        elif self._added.num_words > _MAX_ADDED_WORDS:
            self._disable_fast("gigatoken lacks added tokens, and this tokenizer has many")
        else:
            self.check(_PROBES)

    @classmethod
    def load(cls, url: str, *, end_token: str = "") -> "Tokenizer":
        """Read a ``tokenizer.json``; raises what the constructor raises, and InputError for no file."""
        return cls(storage.read_bytes(url), where=url, end_token=end_token)

    def with_prompt_defaults(self, defaults: PromptDefaults) -> "Tokenizer":
        """Return the tokenizer with other defaults, which every conversation gets when it is rendered."""
        if defaults == self.prompt_defaults:
            return self
        changed = copy.copy(self)
        changed.prompt_defaults = defaults
        return changed

    @functools.cached_property
    def vocab_size(self) -> int:
        """One more than the largest id."""
        return _find_vocab_size(self._tokenizer)

    @functools.cached_property
    def sha256(self) -> str:
        """Identity of the tokenizer: SHA-256 of its file, in hexadecimal."""
        return hashlib.sha256(self.data).hexdigest()

    @property
    def vocabulary_sha256(self) -> str:
        """SHA-256 of the mapping of ids to tokens, which stays when the file is saved again."""
        pairs = sorted((number, token) for token, number in self._tokenizer.get_vocab(True).items())
        return hashlib.sha256(storage.dump_json(pairs)).hexdigest()

    def backend(self) -> Any:
        """A new ``tokenizers.Tokenizer`` without truncation and padding; it reads special tokens as such."""
        made = tokenizers_package().Tokenizer.from_str(self.data.decode())
        _switch_off_options(made)
        return made

    def added_tokens(self) -> dict[int, Any]:
        """Id -> ``tokenizers.AddedToken``, without the cost of a new backend."""
        return dict(self._tokenizer.get_added_tokens_decoder())

    def companions(self) -> dict[str, bytes]:
        """Name -> content of files that name the special tokens to every reader of tokenizer.json files."""
        return companions(self._tokenizer, self.special, self._files)

    def check(self, texts: Sequence[str]) -> int:
        """Count the texts that the two packages encode differently; if any, disable the fast one."""
        if self._fast is None:
            return 0
        exact = Encoded.of(self._encode_exact(texts))
        fast = self._encode_fast(texts)
        different = sum(
            not np.array_equal(exact.text(index), fast.text(index)) for index in range(len(texts))
        )
        if different:
            self._disable_fast(
                f"gigatoken gives other ids than tokenizers for {different} of {len(texts)} texts"
            )
        return different

    def _disable_fast(self, reason: str) -> None:
        self._fast, self.encoder, self.encoder_note = None, "tokenizers", reason

    def encode(self, text: str) -> list[int]:
        """Ids of a text, without the end token."""
        return self.encode_batch([text])[0]

    def encode_batch(self, texts: Sequence[str]) -> list[list[int]]:
        """Ids of several texts, without end tokens."""
        encoded = self.encode_flat(texts)
        return [encoded.text(index).tolist() for index in range(len(encoded))]

    def encode_flat(
        self, texts: Sequence[str], *, utf8: Sequence[bytes] = (), end: Sequence[int] = ()
    ) -> Encoded:
        """Ids of several texts end to end, each followed by ``end``; the same ids from either package.

        A caller that has the bytes of the texts saves time by passing them as ``utf8``.
        """
        if self._lazy_characters > 0:
            self._count_lazy(texts)
        if self._fast is None:
            return Encoded.of(encode_texts(self._tokenizer, texts)).between((), end)
        return self._encode_fast(texts, utf8, end)

    def _count_lazy(self, texts: Sequence[str]) -> None:
        self._lazy_characters -= sum(map(len, texts))
        if self._lazy_characters <= 0:
            # Other threads must not use the encoder before it has passed the probes.
            checked = copy.copy(self)
            checked._load_fast()
            vars(self).update(vars(checked))

    def _encode_fast(
        self, texts: Sequence[str], utf8: Sequence[bytes] = (), end: Sequence[int] = ()
    ) -> Encoded:
        assert self._fast is not None
        # One check of a batch costs less than one of each short text.
        characters = strip_ascii(b"".join(utf8)) if utf8 else "".join(texts)
        is_safe = is_fast_safe(characters) and not has_huge_word(*texts)
        if is_safe and not self._added.occur_in(*texts):
            return self._fast.encode(texts, utf8, end)
        cuts = [self._cut_for_fast_encoder(text, is_safe) for text in texts]
        slow_texts = [text for text, parts in zip(texts, cuts, strict=True) if parts is None]
        slow = iter(encode_texts(self._tokenizer, slow_texts))
        self.num_slow_bytes += sum(len(text.encode()) for text in slow_texts)
        encoded = self._fast.encode([part for parts in cuts for part in parts or () if isinstance(part, str)])
        fast = map(encoded.text, range(len(encoded)))
        ids: list[Any] = []
        for parts in cuts:
            if parts is None:
                ids.append(next(slow))
            else:
                ids.append(
                    np.concatenate([next(fast) if isinstance(part, str) else [part] for part in parts])
                )
        return Encoded.of(ids).between((), end)

    def _cut_for_fast_encoder(self, text: str, is_safe: bool) -> list[str | int] | None:
        """Return the parts of a text and the ids between them, or None if it needs ``tokenizers``."""
        if not is_safe and (not is_fast_safe(text) or has_huge_word(text)):
            return None
        return self._added.cut(text) if self._added.occur_in(text) else [text]

    def encode_spans(self, text: str) -> tuple[list[int], list[tuple[int, int]]]:
        """Ids of a text, and for each the characters [start, end) that it covers."""
        ids, starts, ends = encode_in_windows(self._tokenizer, text, with_spans=True).T.tolist()
        return ids, list(zip(starts, ends, strict=True))

    def find_token_ends(self, text: str) -> NDArray[np.int64]:
        """[N] the ends of ``encode_spans``, without Python objects for each token."""
        return encode_in_windows(self._tokenizer, text, with_spans=True)[:, 2].astype(np.int64)

    def decode(self, ids: Sequence[int], *, skip_special: bool = False) -> str:
        """Text of ids; bytes that are not UTF-8 become U+FFFD."""
        return str(self._tokenizer.decode(list(ids), skip_special_tokens=skip_special))

    def token(self, token_id: int) -> str:
        """The vocabulary's name of an id; raises ConfigError if there is none."""
        name = self._tokenizer.id_to_token(token_id)
        if name is None:
            raise ConfigError("no such token id", expected=f"below {self.vocab_size}", got=str(token_id))
        return str(name)

    def _encode_exact(self, texts: Sequence[str]) -> list[list[int]]:
        """Ids of whole texts by ``tokenizers``: the reference for checks."""
        encodings = self._tokenizer.encode_batch_fast(list(texts), add_special_tokens=False)
        return [list(encoding.ids) for encoding in encodings]


@dataclass(frozen=True, kw_only=True)
class TrainOptions:
    """Options of BPE training."""

    vocab_size: int
    """Target vocabulary size; smaller if the texts have too few pairs."""
    special_tokens: tuple[str, ...] = (END_TOKEN,)
    """They get the first ids; the first one ends a document."""
    digits: Literal["single", "triples", "whole"] = "single"
    """Digits that may share a token: none, up to three in a row, or any."""
    byte_fallback: bool = False
    """Use characters as the base alphabet, with byte tokens for others (as in Llama 2); otherwise bytes."""
    alphabet_share: float = 0.5
    """Largest share of the vocabulary that single characters may take, with byte_fallback."""

    def __post_init__(self) -> None:
        minimum = 256 + len(self.special_tokens)
        if not self.vocab_size >= minimum:
            raise ConfigError(
                "the vocabulary is too small",
                where="vocab_size",
                expected=f"at least {minimum}: 256 bytes and {len(self.special_tokens)} special tokens",
                got=str(self.vocab_size),
            )
        check_range(self, "alphabet_share", above=0, at_most=1)
        if not self.special_tokens or self.digits not in _NUMBERS:
            raise ConfigError(
                "invalid tokenizer options",
                expected=f"a special token, and digits of {', '.join(_NUMBERS)}",
                got=f"{self.special_tokens}, {self.digits}",
            )


def train(
    texts: Iterable[str],
    *,
    vocab_size: int = 0,
    special_tokens: Sequence[str] = (END_TOKEN,),
    options: TrainOptions | None = None,
    check: Callable[[], None] | None = None,
) -> Tokenizer:
    """Train a BPE tokenizer.

    The result depends on the texts, not on their order, the machine or its threads. Words of more than
    ``MAX_TRAINED_WORD`` characters are split during training only.

    Args:
        texts: training texts; with byte_fallback they are held in memory.
        vocab_size: number of ids wanted, if there are no options.
        special_tokens: special tokens, if there are no options.
        options: everything else.
        check: called several times a second; what it raises ends the training at once.

    Raises:
        ConfigError: the vocabulary cannot hold the 256 bytes and the special tokens.
        InputError: there are no texts.
    """
    options = options or TrainOptions(vocab_size=vocab_size, special_tokens=tuple(special_tokens))
    train_on = _train_on_characters if options.byte_fallback else _train_on_bytes
    count = _CountingIterator(texts)
    data = interruptible(lambda: train_on(count, options), check=check, abandon=count.abandon)
    if count.seen == 0:
        raise InputError(
            "no texts to train a tokenizer on",
            fix="see in the report which filter dropped all documents, and change its options",
        )
    return Tokenizer(data, end_token=options.special_tokens[0])


def from_merges(tokens: Sequence[str], merges: Sequence[tuple[str, str]], options: TrainOptions) -> Tokenizer:
    """Return a byte-level tokenizer as ``train`` writes it; the ids of ``tokens`` follow the special ones."""
    tokenizers = tokenizers_package()
    names = dict.fromkeys([*options.special_tokens, *tokens])
    vocabulary = {name: token_id for token_id, name in enumerate(names)}
    tokenizer = tokenizers.Tokenizer(tokenizers.models.BPE(vocabulary, list(merges)))
    tokenizer.add_special_tokens(list(options.special_tokens))
    return Tokenizer(_dump_byte_level(tokenizer, options), end_token=options.special_tokens[0])


def _dump_byte_level(tokenizer: Any, options: TrainOptions) -> bytes:
    """Return the file of a byte-level model, with the steps before and after it."""
    tokenizers = tokenizers_package()
    tokenizer.pre_tokenizer = tokenizers.pre_tokenizers.Sequence([_word_splitter(options), _byte_level()])
    tokenizer.decoder = tokenizers.decoders.ByteLevel()
    return bytes(tokenizer.to_str(pretty=False).encode())


def _byte_level() -> Any:
    return tokenizers_package().pre_tokenizers.ByteLevel(add_prefix_space=False, use_regex=False)


def _word_splitter(options: TrainOptions) -> Any:
    tokenizers = tokenizers_package()
    pattern = tokenizers.Regex(_WORDS.format(numbers=_NUMBERS[options.digits]))
    return tokenizers.pre_tokenizers.Split(pattern, "isolated")


def _long_word_splitter() -> Any:
    """Pre-tokenizer that splits long words for training."""
    tokenizers = tokenizers_package()
    return tokenizers.pre_tokenizers.Split(tokenizers.Regex(rf"[\s\S]{{{MAX_TRAINED_WORD}}}"), "isolated")


def _train_on_bytes(texts: "_CountingIterator", options: TrainOptions) -> bytes:
    tokenizers = tokenizers_package()
    tokenizer = tokenizers.Tokenizer(tokenizers.models.BPE())
    sequence = tokenizers.pre_tokenizers.Sequence
    tokenizer.pre_tokenizer = sequence([_word_splitter(options), _long_word_splitter(), _byte_level()])
    trainer = tokenizers.trainers.BpeTrainer(
        vocab_size=options.vocab_size,
        special_tokens=list(options.special_tokens),
        initial_alphabet=sorted(tokenizers.pre_tokenizers.ByteLevel.alphabet()),
        show_progress=False,
    )
    tokenizer.train_from_iterator(texts, trainer)
    return _dump_byte_level(tokenizer, options)


def _train_on_characters(texts: "_CountingIterator", options: TrainOptions) -> bytes:
    tokenizers = tokenizers_package()
    corpus = list(texts)
    counts = Counter[str]()
    for text in corpus:
        counts.update(text)
    size = int((options.vocab_size - 256 - len(options.special_tokens)) * options.alphabet_share)
    # chosen here, since the trainer breaks frequency ties arbitrarily
    alphabet = sorted(sorted(counts, key=lambda letter: (-counts[letter], letter))[:size])
    tokenizer = tokenizers.Tokenizer(tokenizers.models.BPE(byte_fallback=True))
    tokenizer.pre_tokenizer = tokenizers.pre_tokenizers.Sequence(
        [_word_splitter(options), _long_word_splitter()]
    )
    decoders = tokenizers.decoders
    tokenizer.decoder = decoders.Sequence([decoders.ByteFallback(), decoders.Fuse()])
    byte_tokens = [f"<0x{value:02X}>" for value in range(256)]
    trainer = tokenizers.trainers.BpeTrainer(
        vocab_size=options.vocab_size,
        special_tokens=[*options.special_tokens, *byte_tokens],
        initial_alphabet=alphabet,
        limit_alphabet=len(alphabet),
        show_progress=False,
    )
    tokenizer.train_from_iterator(corpus, trainer)
    tokenizer.pre_tokenizer = _word_splitter(options)
    value = json.loads(tokenizer.to_str(pretty=False))
    # byte tokens are not special: a text that spells one must not become it
    value["added_tokens"] = [
        token for token in value["added_tokens"] if token["content"] in options.special_tokens
    ]
    return json.dumps(value, ensure_ascii=False).encode()


class _CountingIterator:
    def __init__(self, texts: Iterable[str]) -> None:
        self._texts = iter(texts)
        self.seen = 0
        self._is_abandoned = False

    def abandon(self) -> None:
        """Make every further read fail."""
        self._is_abandoned = True

    def __iter__(self) -> "_CountingIterator":
        return self

    def __next__(self) -> str:
        if self._is_abandoned:
            raise InterruptedError("tokenizer training was abandoned")
        text = next(self._texts)
        self.seen += 1
        return text
