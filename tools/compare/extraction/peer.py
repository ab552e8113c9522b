"""Texts of another package's extractor, for tools.compare.extraction; runs with that package's Python.

Pages on standard input, one JSON object a line; answers on standard output.
"""

import json
import logging
import sys
import time
from collections.abc import Callable
from importlib import import_module

TRAFILATURA_MODES: dict[str, dict[str, bool]] = {
    "trafilatura defaults": {},
    "trafilatura no comments": {"include_comments": False},
    "trafilatura recall": {"favor_recall": True},
    "trafilatura precision": {"favor_precision": True, "include_comments": False},
}
"""Name -> arguments of ``extract``. The last are FineWeb's, which lose the posts of many threads."""


def extractor_of(name: str) -> Callable[[str], str | None]:
    """An extractor by name."""
    if name == "fast":  # of whichever tokenmill this Python has
        main_text: Callable[[str], str] = import_module("tokenmill.data.extraction.fast.text").main_text
        return main_text
    if name in TRAFILATURA_MODES:
        extract = import_module("trafilatura").extract
        return lambda html: extract(html, **TRAFILATURA_MODES[name])
    plain_text = import_module("resiliparse.extract.html2text").extract_plain_text
    if name == "resiliparse":
        return lambda html: plain_text(html, main_content=True, alt_texts=False, comments=False)
    document_type = import_module("readability").Document
    return lambda html: plain_text(document_type(html).summary())


def main() -> None:
    """Answer every line."""
    logging.disable(logging.CRITICAL)
    extract = extractor_of(sys.argv[1])
    for line in sys.stdin:
        value = json.loads(line)
        started = time.process_time()
        try:
            text = extract(value["html"]) or ""
        except Exception:  # a page that a package fails on scores nothing
            text = ""
        seconds = time.process_time() - started
        data = text.encode("utf-8", "replace").decode()
        print(json.dumps({"id": value["id"], "text": data, "seconds": seconds}), flush=True)


if __name__ == "__main__":
    main()
