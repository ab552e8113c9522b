"""Load, use and train tokenizers in Hugging Face's ``tokenizer.json`` format.

``Tokenizer`` is the class that the rest of tokenmill uses. It encodes with ``gigatoken``, the *fast encoder*,
if that package agrees with ``tokenizers`` on probe texts (see ``engine``). Otherwise it encodes with
``tokenizers`` (see ``engine.windows``), which is many times slower. Decoding always uses ``tokenizers``.

``train`` trains a BPE tokenizer (arXiv:1508.07909, section 3.2) with ``tokenizers``. Jobs get the same files
faster from ``data.vocabulary``.
"""

import contextlib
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
from tokenmill.base.jit.memory import release_freed_memory
from tokenmill.config.values import check_range
from tokenmill.errors import ConfigError, FormatError, InputError, MissingExtraError
from tokenmill.storage.git_lfs import refuse_pointer
from tokenmill.tokens.byte_level import ByteLevelDecoder
from tokenmill.tokens.chat.defaults import PromptDefaults
from tokenmill.tokens.engine import (
    Encoded,
    FastEngine,
    find_slow_reason,
    has_huge_word,
    is_fast_safe,
    strip_common,
)
from tokenmill.tokens.engine.added_tokens import list_steps
from tokenmill.tokens.engine.windows import encode_in_windows, encode_texts
from tokenmill.tokens.interruptible import interruptible
from tokenmill.tokens.missing_characters import measure_dropped_share
from tokenmill.tokens.special import END_TOKEN, companions, read_special

# Qwen2's pre-tokenizer: a word takes at most one leading symbol; the rule for digits is a parameter.
_WORDS = (
    r"(?i:'s|'t|'re|'ve|'m|'ll|'d)|[^\r\n\p{{L}}\p{{N}}]?\p{{L}}+|{numbers}"
    r"| ?[^\s\p{{L}}\p{{N}}]+[\r\n]*|\s*[\r\n]+|\s+(?!\S)|\s+"
)
_NUMBERS = {"single": r"\p{N}", "triples": r"\p{N}{1,3}", "whole": r"\p{N}+"}

MAX_TRAINED_WORD = 1000
"""Length in characters above which a word is split for tokenizer training.

Training time is quadratic in word length, and genes or unpunctuated Chinese make very long words.
"""

_MAX_LAZY_CHARACTERS = 200_000
"""Characters after which a lazy tokenizer loads the fast encoder.

``tokenizers`` encodes about this much text in the time that the loading takes.
"""

_PROBES = (
    "",
    "A plain line, with 1234567890 digits and a year: 2024.\n",
    "  indented\n\n\n\ttabs\r\n trailing   ",
    "don't WE'LL it's I'M",
    "Grüße, 你好世界! ١٢٣ ½ ⅷ 🙂🙂🏽 e\u0301 \u00a0x\u200b\u2028y ไทย",
    f"text with {END_TOKEN} inside",
    "x = {'a': [1.5e-3, 0xFF]}  # comment\nif x != y: return ~x",
)
"""Texts that the fast encoder must encode exactly as ``tokenizers`` does."""


def tokenizers_package() -> Any:
    """Import and return ``tokenizers``. The import is lazy, since engines that get ids do not need it."""
    try:
        import tokenizers
    except ImportError as error:
        raise MissingExtraError.of("tokenizers", "text", "tokens.tokenizer") from error
    require_internal("tokenizers.trainers", "tokens.tokenizer")  # release 1.0 lacks it, and much else
    return tokenizers


def _switch_off_options(backend: Any) -> str:
    """Turn off truncation and padding, and return a description of what was on."""
    enabled = [f"truncation at {backend.truncation['max_length']} tokens"] if backend.truncation else []
    enabled += ["padding"] if backend.padding else []
    backend.no_truncation()
    backend.no_padding()
    return " and ".join(enabled)


@functools.lru_cache(maxsize=1)
def _parse(kind: Any, data: bytes) -> tuple[Any, str]:
    """Parse a tokenizer.json, and return the shared tokenizer and its ignored options.

    The caller must not change the tokenizer. The last result is cached, since several checks of a plan and
    several parts of a job load the same file.
    """
    backend = kind.from_str(data.decode())
    ignored = _switch_off_options(backend)
    backend.encode_special_tokens = True
    return backend, ignored


@functools.lru_cache(maxsize=1)
def _find_vocab_size(backend: Any) -> int:
    return int(max(backend.get_vocab(with_added_tokens=True).values())) + 1


_preloaded: dict[bytes, FastEngine | None] = {}
"""The gigatoken encoder from the last ``preload_tokenizer``, until a ``Tokenizer`` takes it."""


def preload_tokenizer(data: bytes) -> None:
    """Do the slow part of loading a ``tokenizer.json``, for all later forks of this process.

    Each fork runs the probes itself, since they start threads.
    """
    backend, _ = _parse(tokenizers_package().Tokenizer, data)
    _find_vocab_size(backend)
    if data not in _preloaded:
        _preloaded.clear()
        _preloaded[data] = None
        with contextlib.suppress(ImportError, ValueError):  # each ``Tokenizer`` reports the reason
            _preloaded[data] = FastEngine.load_translated(data, backend)
        release_freed_memory()  # every fork would inherit what the parsers have freed


class Tokenizer:
    """A tokenizer that encodes text to token ids and decodes ids to text.

    Special tokens that occur in a text are encoded as plain text, so that no document can end another.
    Truncation and padding that were saved in the file are turned off, as in transformers. The file itself is
    not changed, since shards and checkpoints identify it by its digest.

    Args:
        data: the bytes of a ``tokenizer.json``.
        where: the file's location, for messages.
        end_token: the token that ends a document. If empty, the tokenizer's own files name it.
        files: the contents of the companion files by name; see ``tokens.special``.
        is_lazy: load the fast encoder only after enough text has been encoded to make that worthwhile.

    Raises:
        FormatError: the bytes are not a tokenizer, or its files are damaged.
        ConfigError: there is no such end token.

    Attributes:
        data: the bytes of the ``tokenizer.json``.
        end_id: the id of the token that ends a document.
        special: the other special tokens, and the chat template.
        prompt_defaults: the system prompt and template options for conversations that set none. They are
            empty until ``with_prompt_defaults`` sets them, even if ``special`` has an export's defaults.
        template_time: the time that a chat template sees as now. If None, the template reads the clock.
        ignored_options: a description of the file's truncation and padding. Empty if it has none.
        encoder: the name of the package that encodes.
        encoder_note: the reason why the fast encoder is not used. Empty if it is used.
        num_slow_bytes: bytes of text that the fast encoder has left to ``tokenizers`` so far.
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
        self.data = data
        self._files = files
        tokenizers = tokenizers_package()
        try:
            self._tokenizer, self.ignored_options = _parse(tokenizers.Tokenizer, data)
        except Exception as error:  # tokenizers raises Exception itself
            refuse_pointer(data, where)
            raise FormatError(
                "the file is not a valid tokenizer.json", where=where, got=str(error)
            ) from error
        self.special = read_special(self._tokenizer, files, where=where, end_token=end_token)
        self.end_id = self.special.end_id
        self.prompt_defaults = PromptDefaults()
        self.template_time: datetime.datetime | None = None
        self.num_slow_bytes = 0
        self._fast: FastEngine | None = None
        self._lazy_characters = _MAX_LAZY_CHARACTERS if is_lazy else 0
        if is_lazy:
            self._disable_fast("too little text has been encoded to load gigatoken")
        else:
            self._load_fast()

    def _load_fast(self) -> None:
        try:
            self._fast = _preloaded.pop(self.data, None) or FastEngine.load_translated(
                self.data, self._tokenizer
            )
        except ImportError as error:
            self._disable_fast(f"{error.name} is not installed")
        except ValueError as error:
            self._disable_fast(str(error))
        else:
            self.encoder = "gigatoken"
            self.encoder_note = ""
            self.check(_PROBES)

    def find_slow_reason(self) -> str:
        """Return why the fast encoder does not support this tokenizer, or "", without loading it."""
        return find_slow_reason(self.data, self._tokenizer)

    @classmethod
    def load(cls, url: str, *, end_token: str = "") -> "Tokenizer":
        """Load a ``tokenizer.json`` from a path or URL, without its companion files.

        Raises ``InputError`` if the file is missing, and the constructor's errors.
        """
        return cls(storage.read_bytes(url), where=url, end_token=end_token)

    def with_prompt_defaults(self, defaults: PromptDefaults) -> "Tokenizer":
        """Return a tokenizer that applies ``defaults`` to every conversation that it renders."""
        if defaults == self.prompt_defaults:
            return self
        changed = copy.copy(self)
        changed.prompt_defaults = defaults
        return changed

    @functools.cached_property
    def vocab_size(self) -> int:
        """The vocabulary size: one more than the largest id."""
        return _find_vocab_size(self._tokenizer)

    @functools.cached_property
    def marks_first_word(self) -> bool:
        """Whether a text's start may get a space mark that the text after an added token does not get."""
        pre_tokenizer = self._tokenizer.pre_tokenizer
        steps = list_steps(json.loads(pre_tokenizer.__getstate__())) if pre_tokenizer else []
        return any(step.get("prepend_scheme") == "first" for step in steps)

    @functools.cached_property
    def sha256(self) -> str:
        """Identity of the tokenizer: SHA-256 of its file, in hexadecimal."""
        return hashlib.sha256(self.data).hexdigest()

    @property
    def vocabulary_sha256(self) -> str:
        """SHA-256 of the mapping of ids to tokens. It does not change when the file is saved again."""
        pairs = sorted((number, token) for token, number in self._tokenizer.get_vocab(True).items())
        return hashlib.sha256(storage.dump_json(pairs)).hexdigest()

    def backend(self) -> Any:
        """Return a new ``tokenizers.Tokenizer`` without truncation and padding.

        Unlike this class, it encodes the text of a special token as that token.
        """
        backend = tokenizers_package().Tokenizer.from_str(self.data.decode())
        _switch_off_options(backend)
        return backend

    def measure_dropped_share(self, texts: Sequence[str]) -> float:
        """Return the share of the texts that is lost in encoding, because it has no tokens."""
        return measure_dropped_share(self._tokenizer, texts)

    def added_tokens(self) -> dict[int, Any]:
        """Return each ``tokenizers.AddedToken`` by its id, without the cost of a new backend."""
        return dict(self._tokenizer.get_added_tokens_decoder())

    def companions(self) -> dict[str, bytes]:
        """Return the config files that declare the special tokens to other libraries, by file name."""
        return companions(self._tokenizer, self.special, self._files)

    def check(self, texts: Sequence[str]) -> int:
        """Return how many texts gigatoken, the fast encoder, encodes differently from ``tokenizers``.

        If there are any, the fast encoder is disabled.
        """
        if self._fast is None:
            return 0
        exact = Encoded.of(self._encode_exact(texts))
        fast = self._encode_fast(texts)
        num_different = sum(
            not np.array_equal(exact.text(index), fast.text(index)) for index in range(len(texts))
        )
        if num_different:
            self._disable_fast(
                f"gigatoken and tokenizers give different ids for {num_different} of {len(texts)} texts"
            )
        return num_different

    def _disable_fast(self, reason: str) -> None:
        self._fast = None
        self.encoder = "tokenizers"
        self.encoder_note = reason

    def encode(self, text: str) -> list[int]:
        """Encode a text, without the end token."""
        return self.encode_batch([text])[0]

    def encode_batch(self, texts: Sequence[str]) -> list[list[int]]:
        """Encode several texts, without end tokens."""
        encoded = self.encode_flat(texts)
        return [encoded.text(index).tolist() for index in range(len(encoded))]

    def encode_flat(
        self, texts: Sequence[str], *, utf8: Sequence[bytes] = (), end: Sequence[int] = ()
    ) -> Encoded:
        """Encode several texts into one flat array, with the ids ``end`` after each text.

        Both encoders give the same ids. A caller that already has the texts as UTF-8 saves time by passing
        them as ``utf8``.
        """
        if self._lazy_characters > 0:
            self._count_lazy(texts)
        if self._fast is None:
            return Encoded.of(encode_texts(self._tokenizer, texts)).between((), end)
        return self._encode_fast(texts, utf8, end)

    @property
    def takes_joined(self) -> bool:
        """True if ``encode_joined`` can encode ordinary texts."""
        return self._fast is not None and self._fast.takes_joined

    def encode_joined(self, parts: Iterable[bytes], rare_utf8: bytes, end: Sequence[int]) -> Encoded | None:
        """Encode texts without decoding them, or return None if they need ``encode_flat``.

        Args:
            parts: one or more runs of texts in UTF-8. Each text is followed by ``SEPARATOR``, and none
                ``may_have_huge_word``.
            rare_utf8: those of the texts of which ``strip_common`` would leave more than Latin-1.
            end: the ids to put after each text.
        """
        if self._fast is None or not self.takes_joined or not is_fast_safe(strip_common(rare_utf8)):
            return None
        encoded = self._fast.encode_joined(parts, end)
        return None if self._fast.find_missing_bytes(encoded) else encoded

    def _count_lazy(self, texts: Sequence[str]) -> None:
        """Count encoded characters, and load the fast encoder once there have been enough."""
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
        characters = strip_common(b"".join(utf8)) if utf8 else "".join(texts)
        is_safe = is_fast_safe(characters) and not has_huge_word(*texts)
        if is_safe and not self._fast.added.occur_in(*texts):
            return self._encode_plain(texts, utf8, end)
        # Split each text at its added tokens, and give the parts to the fast encoder. Texts that it cannot
        # handle go to tokenizers. Then join the results in the original order.
        parts_by_text = [self._cut_for_fast_encoder(text, is_safe) for text in texts]
        slow_texts = [text for text, parts in zip(texts, parts_by_text, strict=True) if parts is None]
        slow_ids = iter(encode_texts(self._tokenizer, slow_texts))
        self.num_slow_bytes += sum(len(text.encode()) for text in slow_texts)
        plain_parts = [part for parts in parts_by_text for part in parts or () if isinstance(part, str)]
        encoded = self._encode_plain(plain_parts)
        fast_ids = map(encoded.text, range(len(encoded)))
        ids: list[Any] = []
        for parts in parts_by_text:
            if parts is None:
                ids.append(next(slow_ids))
            else:
                part_ids = [next(fast_ids) if isinstance(part, str) else [part] for part in parts]
                ids.append(np.concatenate(part_ids))
        return Encoded.of(ids).between((), end)

    def _encode_plain(
        self, texts: Sequence[str], utf8: Sequence[bytes] = (), end: Sequence[int] = ()
    ) -> Encoded:
        """Encode texts that need no splitting. Those with a byte that has no token go to ``tokenizers``."""
        assert self._fast is not None
        encoded = self._fast.encode(texts, utf8, end)
        slow_indices = self._fast.find_missing_bytes(encoded)
        if not slow_indices:
            return encoded
        slow_texts = [texts[index] for index in slow_indices]
        self.num_slow_bytes += sum(len(text.encode()) for text in slow_texts)
        slow = Encoded.of(encode_texts(self._tokenizer, slow_texts)).between((), end)
        ids = [encoded.text(index) for index in range(len(encoded))]
        for number, index in enumerate(slow_indices):
            ids[index] = slow.text(number)
        return Encoded.of(ids)

    def _cut_for_fast_encoder(self, text: str, is_safe: bool) -> list[str | int] | None:
        """Split a text into plain strings and the ids of its added tokens.

        Returns None if the text must be encoded by ``tokenizers``.
        """
        if not is_safe and (not is_fast_safe(text) or has_huge_word(text)):
            return None
        assert self._fast is not None
        added = self._fast.added
        return added.cut(text) if added.occur_in(text) else [text]

    def encode_spans(self, text: str) -> tuple[list[int], list[tuple[int, int]]]:
        """Encode a text, and return its ids and the character range [start, end) of each token."""
        ids, starts, ends = encode_in_windows(self._tokenizer, text, with_spans=True).T.tolist()
        return ids, list(zip(starts, ends, strict=True))

    def find_token_ends(self, text: str) -> NDArray[np.int64]:
        """Return the character offset at which each token of a text ends, as an array.

        These are the ends from ``encode_spans``, without a Python object for each token.
        """
        return encode_in_windows(self._tokenizer, text, with_spans=True)[:, 2].astype(np.int64)

    def decode(self, ids: Sequence[int], *, skip_special: bool = False) -> str:
        """Decode ids to text. Bytes that are not valid UTF-8 become U+FFFD."""
        if self._byte_decoders:
            return self._byte_decoders[skip_special].decode(ids)
        return str(self._tokenizer.decode(list(ids), skip_special_tokens=skip_special))

    @functools.cached_property
    def _byte_decoders(self) -> dict[bool, ByteLevelDecoder]:
        """The fast decoder for each value of ``skip_special``. Only byte-level tokenizers have them."""
        if not isinstance(self._tokenizer.decoder, tokenizers_package().decoders.ByteLevel):
            return {}
        return {skip: ByteLevelDecoder(self._tokenizer, skip_special=skip) for skip in (False, True)}

    def token(self, token_id: int) -> str:
        """Return the vocabulary entry of an id, or raise ``ConfigError`` if there is none."""
        name = self._tokenizer.id_to_token(token_id)
        if name is None:
            raise ConfigError("no such token id", expected=f"below {self.vocab_size}", got=str(token_id))
        return str(name)

    def _encode_exact(self, texts: Sequence[str]) -> list[list[int]]:
        """Encode whole texts with ``tokenizers``, as the reference for ``check``."""
        encodings = self._tokenizer.encode_batch_fast(list(texts), add_special_tokens=False)
        return [list(encoding.ids) for encoding in encodings]


@dataclass(frozen=True, kw_only=True)
class TrainOptions:
    """Options of BPE training."""

    vocab_size: int
    """Target vocabulary size. The result is smaller if the texts have too few pairs to merge."""
    special_tokens: tuple[str, ...] = (END_TOKEN,)
    """Special tokens, which get the first ids. The first of them ends a document."""
    digits: Literal["single", "triples", "whole"] = "single"
    """The most digits in one token: one (single), three (triples), or any number (whole)."""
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
                expected=f"at least one special token, and digits set to one of {', '.join(_NUMBERS)}",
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

    The result depends only on the texts, not on their order, the machine or the number of threads. Words of
    more than ``MAX_TRAINED_WORD`` characters are split, during training only.

    Args:
        texts: the training texts. With byte_fallback they are held in memory.
        vocab_size: the target vocabulary size, used if ``options`` is None.
        special_tokens: the special tokens, used if ``options`` is None.
        options: all training options.
        check: called several times a second. An exception from it ends the training at once.

    Raises:
        ConfigError: the vocabulary cannot hold the 256 bytes and the special tokens.
        InputError: there are no texts.
    """
    options = options or TrainOptions(vocab_size=vocab_size, special_tokens=tuple(special_tokens))
    train_on = _train_on_characters if options.byte_fallback else _train_on_bytes
    counted_texts = _CountingIterator(texts)
    data = interruptible(lambda: train_on(counted_texts, options), check=check, abandon=counted_texts.abandon)
    if counted_texts.seen == 0:
        raise InputError(
            "there are no texts to train a tokenizer on",
            fix="check in the report which filter dropped all documents, and change its options",
        )
    return Tokenizer(data, end_token=options.special_tokens[0])


def from_merges(tokens: Sequence[str], merges: Sequence[tuple[str, str]], options: TrainOptions) -> Tokenizer:
    """Build a byte-level tokenizer from tokens and merges, in the same form as ``train`` writes it.

    The special tokens get the first ids, and ``tokens`` follow.
    """
    tokenizers = tokenizers_package()
    names = dict.fromkeys([*options.special_tokens, *tokens])
    vocabulary = {name: token_id for token_id, name in enumerate(names)}
    tokenizer = tokenizers.Tokenizer(tokenizers.models.BPE(vocabulary, list(merges)))
    tokenizer.add_special_tokens(list(options.special_tokens))
    return Tokenizer(_dump_byte_level(tokenizer, options), end_token=options.special_tokens[0])


def _dump_byte_level(tokenizer: Any, options: TrainOptions) -> bytes:
    """Add the pre-tokenizer and the decoder to a byte-level model, and return its tokenizer.json."""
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
    alphabet_size = int((options.vocab_size - 256 - len(options.special_tokens)) * options.alphabet_share)
    # The alphabet is chosen here, because the trainer breaks ties in frequency arbitrarily.
    alphabet = sorted(sorted(counts, key=lambda letter: (-counts[letter], letter))[:alphabet_size])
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
    content = json.loads(tokenizer.to_str(pretty=False))
    # Byte tokens must not be added tokens, or the literal text "<0x41>" would be encoded as one.
    content["added_tokens"] = [
        token for token in content["added_tokens"] if token["content"] in options.special_tokens
    ]
    return json.dumps(content, ensure_ascii=False).encode()


class _CountingIterator:
    """Iterates over training texts and counts them. Another thread can make it fail, to stop training."""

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
