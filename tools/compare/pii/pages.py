"""Real pages for compare/pii: the main text of each, and all its text, in which most contact details are."""

import json
import lzma
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

from resiliparse.extract.html2text import extract_plain_text
from tools.lib.tasks import piece_of

from tokenmill.data.document import Document
from tokenmill.data.extract import Extract, ExtractConfig
from tokenmill.data.filters.language import Language, LanguageConfig
from tokenmill.data.readers import read_documents
from tokenmill.data.text.encodings import decode_html


def read_html(data: Path) -> Iterator[Document]:
    """The pages of the crawl, then the threads, listings and shops."""
    for index, path in enumerate(sorted((data / "crawl-data").glob("**/*.warc.gz"))):
        yield from read_documents([piece_of(path, index)])
    with lzma.open(data / "page_types/pages.jsonl.xz") as file:
        for row in map(json.loads, file):
            yield Document(row["id"], decode_html(row["html_latin1"].encode("latin-1"), None)[0], row["url"])


def read_texts(data: Path) -> dict[str, list[Document]]:
    """Documents with their URL and language, as ``main text`` and as ``whole pages``."""
    extract = Extract(ExtractConfig(extractor="fast", version=2))
    language = Language(LanguageConfig(model_path=str(data / "lid/lid.176.ftz"), most_characters=2000))
    texts: dict[str, list[Document]] = {"main text": [], "whole pages": []}
    for page in read_html(data):
        whole = extract_plain_text(page.text, list_bullets=False)
        if extract.judge(page) is None:
            metadata = {"language": language.predict(page.text)[0]}
            texts["main text"].append(replace(page, metadata=metadata))
            texts["whole pages"].append(Document(page.id, whole, page.url, metadata))
    return texts
