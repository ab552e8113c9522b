"""The modules and tables that blocks need at their first document, which a pool loads for all its workers."""

from collections.abc import Iterator, Mapping
from typing import Any

from tokenmill import storage
from tokenmill.data.classifiers import language_id
from tokenmill.data.classifiers.fasttext_model import load_text_model
from tokenmill.data.extraction.fast.text import load_models
from tokenmill.data.words import characters
from tokenmill.data.words.hashes import hash_codes
from tokenmill.native.pending import is_loaded

__all__: list[str] = []

_MODULES = {
    "code_language": ("pygments.lexers", "dulwich.attrs"),
    "code_licence": ("licenseclassifier",),
    "code_source": ("dulwich.repo",),
    "extract": (
        "tokenmill.data.terms_of_use.places",
        "tokenmill.data.text.utf8",
        "fastwarc.stream_io",
        "resiliparse.parse.encoding",
    ),
    "mediawiki": ("mwparserfromhell",),
    "mend_text": ("ftfy",),
    "perplexity": ("kenlm", "sentencepiece"),
    "pii": ("phonenumbers",),
}
"""By the kind of a block, or the format of the reader."""


def list_modules(config: Mapping[str, Any]) -> Iterator[str]:
    """Yield the modules that a pipeline with these plain options imports while it runs."""
    yield "pyarrow.parquet"
    yield from _MODULES.get(config.get("reader", {}).get("format"), ())
    for block in config.get("blocks", ()):
        yield from _MODULES.get(block["kind"], ())


def build_word_tables(*_: object) -> None:
    """Build the tables that split words, which later jobs inherit too.

    The pool has loaded their kernels only if a job splits words, and it must not compile any.
    """
    if is_loaded(characters.form_slot) and is_loaded(hash_codes):
        characters.character_tables()


def load_tables(config: Mapping[str, Any]) -> None:
    """Load the models of extraction and of languages, which may be larger than all else in a worker."""
    for block in config.get("blocks", ()):
        if block["kind"] == "extract" and block.get("extractor") == "fast":
            load_models(block.get("version", 1))
        if block["kind"] in ("language", "page_language"):
            path = block.get("model_path") or str(language_id.cache_path())
            if storage.is_local(path) and storage.exists(path):  # a store's client has threads
                load_text_model(path)
