"""The block ``secrets``, which drops files with secrets or replaces the secrets with a placeholder.

Most rules match a fixed format that providers publish for scanners, such as a token prefix or a private key's
header. The last rule matches a high-entropy value that is assigned to a name such as ``password``. StarCoder
(Li et al. 2023, arXiv 2305.06161, section 4) and The Stack v2 (arXiv 2402.19173, section 3) use a trained
model instead, which detects more types.

The fixed formats are here, and ``secret_rules`` has the other rules.
"""

import re
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Literal

from tokenmill.base.deferred import lazy_pattern
from tokenmill.config.values import added
from tokenmill.data.document import Document
from tokenmill.data.filters import secret_rules
from tokenmill.data.filters.base import Filter
from tokenmill.data.filters.cell_rewriting import judge_cells
from tokenmill.data.filters.code_languages import language_of
from tokenmill.data.filters.code_origin import path_of
from tokenmill.data.filters.pii_rules import mask_escapes
from tokenmill.data.filters.secret_rules import Found
from tokenmill.data.row_text import RowText

_FORMATS: tuple[tuple[str, tuple[str, ...], re.Pattern[str]], ...] = tuple(
    (name, tuple(marks.split()), lazy_pattern(pattern))
    for name, marks, pattern in (
        ("aws_key", "AKIA ASIA", r"\b(?:AKIA|ASIA)[0-9A-Z]{16}\b"),
        (
            "github_token",
            "ghp_ gho_ ghu_ ghs_ ghr_ github_pat_",
            r"\b(?:gh[pousr]_[A-Za-z0-9]{36,255}|github_pat_[A-Za-z0-9_]{80,255})\b",
        ),
        ("gitlab_token", "glpat-", r"\bglpat-[A-Za-z0-9_-]{20,64}"),
        ("google_key", "AIza", r"\bAIza[0-9A-Za-z_-]{35}"),
        ("hugging_face_token", "hf_", r"\bhf_[A-Za-z0-9]{34,40}\b"),
        ("openai_key", "sk-", r"\bsk-(?:proj-|ant-)?[A-Za-z0-9_-]{32,200}"),
        ("pypi_token", "pypi-AgEIcHlwaS5vcmc", r"\bpypi-AgEIcHlwaS5vcmc[A-Za-z0-9_-]{50,500}"),
        ("slack_token", "xox", r"\bxox[abprs]-[A-Za-z0-9-]{10,250}"),
        ("stripe_key", "k_live_", r"\b[rs]k_live_[0-9A-Za-z]{24,99}"),
        (
            "json_web_token",
            ".eyJ",
            r"\beyJ[A-Za-z0-9_-]{10,2000}\.eyJ[A-Za-z0-9_-]{10,4000}\.[A-Za-z0-9_-]{10,1000}",
        ),
    )
)
"""For each type of secret, its name, its marker substrings and its pattern.

Every match contains a marker, so a text without one need not be searched.
"""


@dataclass(frozen=True, kw_only=True)
class SecretsConfig:
    """Settings of the secrets filter.

    It finds known token formats, short passwords, unquoted values in scripts and settings, passwords in URLs,
    and every further occurrence of a secret in its file. In a private key, only the base64 is replaced.
    """

    kind: Literal["secrets"] = "secrets"
    """Block type."""
    action: Literal["drop", "replace"] = "drop"
    """Drop the file, or replace each secret with ``replacement``."""
    replacement: str = "<SECRET>"
    """Placeholder for a secret."""
    min_entropy: float = 3.5
    """Minimum entropy, in bits per character, of a value assigned to a name such as ``password``.

    0 turns this rule off.
    """
    version: Literal[3] = 3
    """Version of the detection rules."""
    scanner: bool = added(False)
    """Also apply Kingfisher's rules for the credentials of several hundred providers, offline."""


class Secrets(Filter, takes_batches=True):
    """Drops documents with secrets or replaces the secrets, and counts them by type."""

    rewrite_unit = "cell"

    def __init__(self, config: SecretsConfig) -> None:
        super().__init__(config.kind)
        self._config = config
        self._found_in_row: dict[str, str] = {}  # the type of each secret in the row that is being judged
        # Load the scanner now, so that compiling its rules does not count as the time of a document.
        if config.scanner:
            secret_rules.load_scanner()

    def judge(self, document: Document) -> str | None:
        """Drop a document with secrets under the type of the first one, or replace all of them."""
        text = document.text
        matches = self._find_all(document)
        if not matches:
            return None
        for _, _, name in matches:
            self.tally.event(f"found/{name}")
        if self._config.action == "drop":
            return matches[0][2]
        parts = []
        copied_until = 0
        for start, end, _ in matches:
            if start >= copied_until:
                parts += [text[copied_until:start], self._config.replacement]
                copied_until = end
        document.text = "".join([*parts, text[copied_until:]])
        return None

    def judge_row(self, document: Document) -> str | None:
        """Judge each column or message of a row separately.

        A secret that is replaced in one of them is also searched for in the others.
        """
        if self._config.action == "replace":
            text = "\n".join(cell.text for cell in RowText(document).cells)
            found = self._find_all(Document(document.id, text, document.url, document.metadata))
            self._found_in_row = {text[start:end]: name for start, end, name in reversed(found)}
        try:
            return judge_cells(
                document, self.judge, frame=lambda key, _value: (f'"{key}": "', '"'), context_judge=self.judge
            )
        finally:
            self._found_in_row = {}

    def _find_all(self, document: Document) -> list[Found]:
        """Return the secrets of a document, in order, with overlaps merged."""
        config = self._config
        text = document.text
        found = [(*match.span(), name) for match, name in _match_formats(text) if _is_real(match[0], name)]
        found += secret_rules.find_private_keys(text)
        if config.min_entropy:
            language = document.metadata.get("lang") or language_of(path_of(document, "path"), text)
            found += secret_rules.find_assigned(text, str(language), config.min_entropy)
        # Search for further occurrences of the secrets that are known by now: long values anywhere, and any
        # value that is a whole string. Both dicts map a value to its type.
        long_values = dict(secret_rules.find_scanned(text)) if config.scanner else {}
        known = self._found_in_row | {text[start:end]: name for start, end, name in reversed(found)}
        long_values |= {value: name for value, name in known.items() if 16 <= len(value) <= 500}
        if known:
            string_values = self._found_in_row | {text[start:end]: name for start, end, name in found}
            found += secret_rules.find_strings(text, string_values)
        found += secret_rules.find_values(text, long_values)
        return _merge_overlaps(found)


def _merge_overlaps(found: list[Found]) -> list[Found]:
    """Sort secrets by their start, and merge overlapping ones under the type of the first."""
    merged: list[Found] = []
    for start, end, name in sorted(found, key=lambda secret: secret[0]):
        if merged and start < merged[-1][1]:
            first_start, first_end, first_name = merged[-1]
            merged[-1] = (first_start, max(end, first_end), first_name)
        else:
            merged.append((start, end, name))
    return merged


def _is_real(value: str, name: str) -> bool:
    """Return whether a match of ``_FORMATS`` counts as a secret.

    For example, an OpenAI key needs digits, since the names of CSS classes begin with ``sk-`` too.
    """
    if name in ("openai_key", "slack_token"):
        return bool(re.search(r"\d.*\d", value))
    return not value.endswith("EXAMPLE")


def _match_formats(text: str) -> Iterator[tuple[re.Match[str], str]]:
    for name, marks, pattern in _FORMATS:
        if not any(mark in text for mark in marks):
            continue
        for match in pattern.finditer(mask_escapes(text)):
            yield match, name
