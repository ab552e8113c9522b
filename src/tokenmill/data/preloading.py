"""Preload the modules and tables that blocks would otherwise load at their first document.

``data.pipeline`` registers these functions. A worker pool calls them once, before it forks, so that all its
workers share what was loaded.
"""

from collections.abc import Iterator, Mapping
from typing import Any

from tokenmill import storage
from tokenmill.base.jit.pending import is_loaded
from tokenmill.data.classifiers import language_id
from tokenmill.data.classifiers.fasttext_model import load_text_model
from tokenmill.data.extraction.fast.text import load_models
from tokenmill.data.words import characters
from tokenmill.data.words.hashes import hash_codes

_MODULES = {
    "code_language": ("pygments.lexers", "dulwich.attrs"),
    "code_licence": ("licenseclassifier",),
    "code_source": ("dulwich.repo",),
    "extract": (
        "tokenmill.data.terms_of_use.places",
        "fastwarc.stream_io",
        "w3lib.encoding",
    ),
    "mediawiki": ("mwparserfromhell",),
    "ftfy": ("ftfy",),
    "perplexity": ("kenlm", "sentencepiece"),
    "pii": ("phonenumbers",),
}
"""The modules that are imported on first use, by block kind or reader format."""


def list_modules(config: Mapping[str, Any]) -> Iterator[str]:
    """Yield the modules that a pipeline imports while it runs, given its config as plain data."""
    yield "pyarrow.parquet"
    yield from _MODULES.get(config.get("reader", {}).get("format"), ())
    for block in config.get("blocks", ()):
        yield from _MODULES.get(block["kind"], ())


def build_word_tables(*_: object) -> None:
    """Build the character tables for word splitting, which the workers of later jobs inherit too.

    Does nothing unless the compiled kernels are already loaded, because the pool must not compile any. The
    kernels are loaded only if a job splits words.
    """
    if is_loaded(characters.form_slot) and is_loaded(hash_codes):
        characters.character_tables()


def load_tables(config: Mapping[str, Any]) -> None:
    """Load the extraction and language models, which may be the largest objects in a worker."""
    for block in config.get("blocks", ()):
        if block["kind"] == "extract" and block.get("extractor") == "fast":
            load_models()
        if block["kind"] in ("language", "page_language"):
            path = block.get("model_path") or str(language_id.cache_path())
            # Local files only: the client of a remote store starts threads, and the pool is going to fork.
            if storage.is_local(path) and storage.exists(path):
                load_text_model(path)
