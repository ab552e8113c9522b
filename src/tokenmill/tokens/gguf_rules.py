"""The pre-tokenizers of byte-level BPE, by their names in GGUF files (``tokenizer.ggml.pre``).

A GGUF file holds only the name of its pre-tokenizer, so import and export both look it up in ``RULES``. The
names and patterns are from llama.cpp's ``src/llama-vocab.cpp``. Where llama.cpp simplifies a pattern for its
regex engine, this module uses the model's original pattern, which that file quotes.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from types import MappingProxyType
from typing import Any

BYTE_LEVEL: Mapping[str, Any] = MappingProxyType(
    {"type": "ByteLevel", "add_prefix_space": False, "trim_offsets": True, "use_regex": True}
)
"""GPT-2's byte-level pre-tokenizer, which is also the decoder of byte-level BPE."""


@dataclass(frozen=True)
class PreTokenizerRule:
    """A pre-tokenizer that llama.cpp knows by name, which splits text before the BPE merges."""

    parts: tuple[Mapping[str, Any], ...]
    """The pre-tokenizer steps, in order and in the JSON format of the ``tokenizers`` library."""
    ignores_merges: bool = False
    """Whether a word that is itself a token stays whole, regardless of the merges."""
    adds_begin: bool = False
    """Whether the BOS token is prepended to a text, unless the GGUF file says otherwise."""


def _splits(*patterns: str) -> tuple[Mapping[str, Any], ...]:
    """Return pre-tokenizer steps that split by each pattern in turn, then map bytes to characters."""
    splits = (
        {"type": "Split", "pattern": {"Regex": pattern}, "behavior": "Isolated", "invert": False}
        for pattern in patterns
    )
    return (*splits, {**BYTE_LEVEL, "use_regex": False})


_CONTRACTION = r"(?i:'s|'t|'re|'ve|'m|'ll|'d)"
_SPACES = r"\s*[\r\n]+|\s+(?!\S)|\s+"
_WORD_PREFIX = r"[^\r\n\p{L}\p{N}]?"
_SYMBOLS = r" ?[^\s\p{L}\p{N}]+"
_UPPER = r"[\p{Lu}\p{Lt}\p{Lm}\p{Lo}\p{M}]"
_LOWER = r"[\p{Ll}\p{Lm}\p{Lo}\p{M}]"
_DIGIT = r"\p{N}"
_UP_TO_3_DIGITS = r"\p{N}{1,3}"
_NUMBER = r"\p{N}+"
_GPT2 = r"'s|'t|'re|'ve|'m|'ll|'d| ?\p{L}+| ?\p{N}+| ?[^\s\p{L}\p{N}]+|\s+(?!\S)|\s+"
_BLOOM = " ?[^(\\s|.,!?\u2026\u3002\uff0c\u3001\u0964\u06d4\u060c)]+"
_DEEPSEEK_LETTERS = (
    "A-Za-z\u00b5\u00c0-\u00d6\u00d8-\u00f6\u00f8-\u01ba\u01bc-\u01bf\u01c4-\u0293\u0295-\u02af\u0370-\u0373"
    "\u0376\u0377\u037b-\u037d\u037f\u0386\u0388-\u038a\u038c\u038e-\u03a1\u03a3-\u03f5\u03f7-\u0481"
    "\u048a-\u052f\u0531-\u0556\u10a0-\u10c5\u13a0-\u13f5\u13f8-\u13fd\u1c90-\u1cba\u1cbd-\u1cbf"
    "\u1d00-\u1d2b\u1d6b-\u1d77\u1d79-\u1d9a\u1e00-\u1f15\u1f18-\u1f1d\u1f20-\u1f45\u1f48-\u1f4d"
    "\u1f50-\u1f57\u1f59\u1f5b\u1f5d\u1f5f-\u1f7d\u1f80-\u1fb4\u1fb6-\u1fbc\u1fbe\u1fc2-\u1fc4\u1fc6-\u1fcc"
    "\u1fd0-\u1fd3\u1fd6-\u1fdb\u1fe0-\u1fec\u1ff2-\u1ff4\u1ff6-\u1ffc\u2102\u2107\u210a-\u2113\u2115"
    "\u2119-\u211d\u2124\u2126\u2128\u212a-\u212d\u212f-\u2134\u2139\u213c-\u213f\u2145-\u2149\u214e\u2183"
    "\u2184\u2c00-\u2c7b\u2c7e-\u2ce4\u2ceb-\u2cee\u2cf2\u2cf3\ua640-\ua66d\ua680-\ua69b\ua722-\ua76f"
    "\ua771-\ua787\ua78b-\ua78e\uab70-\uabbf\ufb00-\ufb06\ufb13-\ufb17\uff21-\uff3a\uff41-\uff5a"
    "\U00010400-\U0001044f\U000104b0-\U000104d3\U000104d8-\U000104fb\U00010c80-\U00010cb2"
    "\U00010cc0-\U00010cf2\U000118a0-\U000118df\U0001e900-\U0001e943"
)
"""The letters with case, as DeepSeek LLM lists them."""
_DEEPSEEK_CJK = "[\u4e00-\u9fa5\u0800-\u4e00\uac00-\ud7ff]+"


def _gpt4_pattern(numbers: str, letters: str = r"\p{L}+", symbols: str = rf"{_SYMBOLS}[\r\n]*") -> str:
    """Return GPT-4's split pattern, with the parts that other models vary as arguments."""
    return "|".join((_CONTRACTION, _WORD_PREFIX + letters, numbers, symbols, _SPACES))


def _gpt4o_pattern(numbers: str, suffix: str = "") -> str:
    """Return GPT-4o's split pattern, which also splits before a capital letter."""
    words = (f"{_WORD_PREFIX}{_UPPER}*{_LOWER}+{suffix}", f"{_WORD_PREFIX}{_UPPER}+{_LOWER}*{suffix}")
    return "|".join((*words, numbers, rf"{_SYMBOLS}[\r\n/]*", _SPACES))


_GPT4 = _splits(_gpt4_pattern(_UP_TO_3_DIGITS))
_QWEN35 = _splits(_gpt4_pattern(_DIGIT, r"[\p{L}\p{M}]+", r" ?[^\s\p{L}\p{M}\p{N}]+[\r\n]*"))
_DEEPSEEK_V3 = _splits(
    _UP_TO_3_DIGITS,
    "[\u4e00-\u9fa5\u3040-\u309f\u30a0-\u30ff]+",
    r"""[!"#$%&'()*+,\-./:;<=>?@\[\\\]^_`{|}~][A-Za-z]+|[^\r\n\p{L}\p{P}\p{S}]?[\p{L}\p{M}]+"""
    r"| ?[\p{P}\p{S}]+[\r\n]*|" + _SPACES,
)
_DEEPSEEK_LLM = _splits(
    r"[\r\n]",
    rf"\s?[{_DEEPSEEK_LETTERS}]+",
    "\\s?[!-/:-~\uff01-\uff0f\uff1a-\uff5e\u2018-\u201f\u3000-\u3002]+",
    r"\s+$",
    _DEEPSEEK_CJK,
    _NUMBER,
)
# Each key lists the names that share a rule, separated by spaces.
_RULES_BY_NAMES = {
    "gpt-2 mpt olmo phi-2 gigachat a.x-4.0 mellum exaone4 jais trillion granite-docling": PreTokenizerRule(
        (BYTE_LEVEL,)
    ),
    "smollm starcoder refact command-r codeshell exaone minerva-7b mellum2": PreTokenizerRule(
        ({"type": "Digits", "individual_digits": True}, BYTE_LEVEL)
    ),
    "llama-bpe llama3 llama-v3 falcon3 falcon-h1 pixtral midm-2.0 lfm2": PreTokenizerRule(
        _GPT4, ignores_merges=True, adds_begin=True
    ),
    "smaug-bpe dbrx chatglm-bpe": PreTokenizerRule(_GPT4),
    "glm4 glm5": PreTokenizerRule(_GPT4, ignores_merges=True),
    "qwen2 deepseek-r1-qwen stablelm2 megrez kormo hunyuan solar-open grok-2": PreTokenizerRule(
        _splits(_gpt4_pattern(_DIGIT))
    ),
    "qwen35": PreTokenizerRule(_QWEN35),
    "seed-coder": PreTokenizerRule(_splits(_gpt4_pattern(_DIGIT, symbols=r" ?[^\s\p{L}\p{N}\r\n]+"))),
    "minicpm5": PreTokenizerRule(_splits(_UP_TO_3_DIGITS, _gpt4_pattern(_NUMBER)), ignores_merges=True),
    "gpt-4o llama4 kanana2 talkie minimax-m2": PreTokenizerRule(
        _splits(_gpt4o_pattern(_UP_TO_3_DIGITS, f"{_CONTRACTION}?"))
    ),
    "tekken": PreTokenizerRule(_splits(_gpt4o_pattern(_DIGIT)), ignores_merges=True, adds_begin=True),
    "deepseek-v3 hunyuan-dense joyai-llm": PreTokenizerRule(_DEEPSEEK_V3),
    "deepseek-llm": PreTokenizerRule(_DEEPSEEK_LLM),
    "deepseek-coder": PreTokenizerRule(_splits(r"[\r\n]", r"\s?\p{L}+", r"\s?\p{P}+", _DEEPSEEK_CJK, _DIGIT)),
    "bloom poro-chat gpt3-finnish": PreTokenizerRule(_splits(_BLOOM)),
    "viking": PreTokenizerRule(_splits(_BLOOM, _DIGIT)),
    "falcon": PreTokenizerRule(_splits(r"[\p{P}$+<=>^~|`]+", _GPT2, "[0-9]{3}")),
    "default": PreTokenizerRule(_splits(r"[\p{P}$+<=>^~|]+", _GPT2, _NUMBER, "[0-9]{3}")),
}
RULES: Mapping[str, PreTokenizerRule] = MappingProxyType(
    {name: rule for names, rule in _RULES_BY_NAMES.items() for name in names.split()}
)
"""The pre-tokenizer rules by their names in llama.cpp. An export writes the first name that fits."""
