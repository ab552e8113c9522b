"""Estimate the tokens and the CPU time of input files from their names and sizes, for a budget.

No file is opened, so the figures are rough. The job ``size`` later counts the real tokens, and
``budget.text_tokens`` replaces the estimate. ``reading_of`` chooses the share of the files that a run reads.
"""

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from tokenmill.run_folder.listing.file_formats import FILE_FORMATS, FORMAT_BY_NAME, PLAIN_TEXT, is_splittable
from tokenmill.run_folder.listing.file_types import InputKind, find_type, survey_input
from tokenmill.run_folder.listing.input_files import InputFile
from tokenmill.run_folder.listing.locations import list_input
from tokenmill.run_folder.listing.options import split_options
from tokenmill.storage import paths

_COMPRESSED = re.compile(r"\.(gz|zst|xz|bz2|zip|tgz)$")
_OWN_PAGES_YIELD = {
    extension: record.text_yield.tokens_per_byte
    for record in FILE_FORMATS
    if record.text_yield.source == "pages"
    for extension in record.extensions
}
"""Tokens per byte of web pages that a user has collected, by file extension.

Most of such pages are wanted, unlike the pages of a crawl of the whole web.
"""
_PAGES = re.compile(rf"\.({'|'.join(_OWN_PAGES_YIELD)})(\.\w+)?$")
_COMMON_CRAWL = re.compile(r"cc-main-|commoncrawl", re.IGNORECASE)
_WET = re.compile(r"\.wet(\.\w+)?$")
# The tokens that the filters keep per uncompressed byte. FineWeb's first filters kept 36 trillion tokens of
# 96 dumps of Common Crawl (arXiv 2406.17557), and a compressed dump has about 80 TB.
_CRAWL_PAGES_YIELD = 0.001
_WET_YIELD = 0.03
_WIKI_COMPRESSION = 4.0
_WIKI_SECONDS_PER_BYTE = 1e-6
_PAGE_COMPRESSION = 5.0
_TEXT_COMPRESSION = 2.7
_SECONDS_PER_TOKEN = 1.5e-6
"""The CPU seconds per token for filters, deduplication and tokenization."""
_MAX_WORTHWHILE_SHARE = 0.8
"""If more than this share of an input is needed, all of it is read."""


@dataclass(frozen=True, kw_only=True)
class TextAmount:
    """Expected size and cost of some documents."""

    num_bytes: float
    num_tokens: float
    cpu_seconds: float
    """The CPU time of all jobs that turn the files into token shards."""


@dataclass(frozen=True, kw_only=True)
class Reading:
    """A plan for reading a share of an input: first a sample of whole files, then a part of those files."""

    texts: tuple[str, ...]
    """The input's paths, with the option ``#share`` on those of which only some files are read."""
    byte_share: float = 1.0
    """The share of the chosen files' bytes that is read, if the files can be split."""
    document_share: float = 1.0
    """The share of the chosen files' documents that is kept, if the files cannot be split."""


def keep_text_files(files: Mapping[str, Sequence[InputFile]], kind: InputKind) -> dict[str, list[InputFile]]:
    """Remove the files that a reader skips, or is likely to skip, from each path's list of files.

    If no file would be left at all, all files are kept.
    """
    file_types = {file: find_type(file.url) for listed in files.values() for file in listed}
    survey = survey_input(((file_type, file.num_bytes) for file, file_type in file_types.items()), kind)
    kept = {
        file
        for file, file_type in file_types.items()
        if not survey.find_skip_reason(file.name, file_type, file.num_bytes)
        if not (survey.is_documents and file_type.may_lack_text)
    }
    return {text: [file for file in listed if file in kept or not kept] for text, listed in files.items()}


def amount_of(
    files: Sequence[InputFile],
    page_seconds_per_gb: float,
    *,
    known_tokens: float = 0,
    crawl_yield: float = 1.0,
    reads_dumps: bool = True,
    converts: bool = False,
) -> TextAmount:
    """Estimate the amount of text in files, and the CPU time to prepare it.

    Args:
        files: the input files.
        page_seconds_per_gb: the CPU time of extracting a GB of compressed web pages.
        known_tokens: if not 0, this replaces the estimate of the tokens.
        crawl_yield: the factor for other languages on Common Crawl's yield of English text.
        reads_dumps: whether XML files are MediaWiki dumps. If not, they count as plain text.
        converts: whether Office files and e-mail are converted. If not, they count as plain text.

    >>> round(amount_of([InputFile(url="a", name="a.parquet", num_bytes=10**9)], 300).num_tokens / 1e6)
    350
    """
    tokens = 0.0
    seconds = 0.0
    for file in files:
        name = file.name.lower().partition("?")[0]
        is_compressed = _COMPRESSED.search(name) is not None
        record = find_type(name).record
        text_yield = record.text_yield if record else PLAIN_TEXT
        pages_match = _PAGES.search(name)
        # A file is an Office file or e-mail, holds web pages, is a wiki dump, or else counts as text.
        if converts and text_yield.source == "converted":
            tokens += text_yield.tokens_per_byte * file.num_bytes
        elif pages_match and not _WET.search(name):
            plain_bytes = file.num_bytes * (_PAGE_COMPRESSION if is_compressed else 1)
            is_whole_web = _COMMON_CRAWL.search(file.url)
            tokens += (
                _CRAWL_PAGES_YIELD * crawl_yield if is_whole_web else _OWN_PAGES_YIELD[pages_match[1]]
            ) * plain_bytes
            seconds += page_seconds_per_gb * plain_bytes / _PAGE_COMPRESSION / 1e9
        elif reads_dumps and paths.is_wiki_dump(name):
            xml_bytes = file.num_bytes * (_WIKI_COMPRESSION if is_compressed else 1)
            tokens += FORMAT_BY_NAME["mediawiki"].text_yield.tokens_per_byte * xml_bytes
            seconds += _WIKI_SECONDS_PER_BYTE * xml_bytes
        else:
            tokens_per_byte = (
                text_yield if text_yield.source == "compressed_text" else PLAIN_TEXT
            ).tokens_per_byte
            if _WET.search(name):
                tokens_per_byte = _WET_YIELD * crawl_yield
            tokens += tokens_per_byte * file.num_bytes * (_TEXT_COMPRESSION if is_compressed else 1)
    tokens = known_tokens or tokens
    return TextAmount(
        num_bytes=sum(file.num_bytes for file in files),
        num_tokens=tokens,
        cpu_seconds=seconds + _SECONDS_PER_TOKEN * tokens,
    )


def reading_of(
    files: Mapping[str, Sequence[InputFile]],
    urls: Mapping[str, str],
    share: float,
    *,
    reads_dumps: bool = True,
) -> Reading:
    """Choose how to read a share of an input.

    Args:
        files: the files of each path of the input, by the path as it was given.
        urls: the URL of each of those paths from which a sample of files can be taken.
        share: the share of the bytes that is to be read.
        reads_dumps: whether the reader treats XML files as MediaWiki dumps, which can be split.
    """
    if not files or share > _MAX_WORTHWHILE_SHARE:
        return Reading(texts=tuple(files))
    wanted_bytes = share * sum(file.num_bytes for listed in files.values() for file in listed)
    # First choose whole files: give each path the option #share where that works.
    texts = []
    chosen: list[tuple[str, int]] = []
    for text, listed in files.items():
        options = split_options(text)[1]
        # With several paths of few files each, taking one file of each would distort their mixture.
        is_divisible = len(listed) > 1 and (len(files) == 1 or share * len(listed) >= 1)
        if text in urls and is_divisible and options.share == 1 and not options.first:
            option = f"#share={rounded(share):g}"
            text_urls = {file.url for file in listed}
            sampled = list_input(urls[text] + option)
            sampled_files = [(file.url, file.num_bytes) for file in sampled if file.url in text_urls]
            # If the files have very different sizes, the sample may hold far less than its share.
            if sum(size for _, size in sampled_files) >= _MAX_WORTHWHILE_SHARE * share * _size(listed):
                texts.append(text + option)
                chosen += sampled_files
                continue
        texts.append(text)
        chosen += [(file.name, file.num_bytes) for file in listed]
    # Then find the share of the chosen files that is still wanted.
    remaining_share = rounded(wanted_bytes / max(1, sum(size for _, size in chosen)))
    if remaining_share > _MAX_WORTHWHILE_SHARE:
        return Reading(texts=tuple(texts))
    if all(is_splittable(name, split_dumps=reads_dumps) for name, _ in chosen):
        return Reading(texts=tuple(texts), byte_share=remaining_share)
    return Reading(texts=tuple(texts), document_share=remaining_share)


def _size(files: Sequence[InputFile]) -> int:
    return sum(file.num_bytes for file in files)


def rounded(value: float, digits: int = 2) -> float:
    """Round a value to ``digits`` significant digits."""
    return float(f"{value:.{digits}g}")
