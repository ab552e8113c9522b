"""Decide whether ``OWNER/NAME`` is a local path or a data set on the Hugging Face Hub.

Recipe loading calls this module for each input. The text is taken as a path whenever it could be one. A
pasted address of a data set's web page is converted to an ``hf://`` URL too.
"""

import os
import re
from pathlib import Path
from urllib.parse import unquote

from tokenmill import storage
from tokenmill.base.deferred import lazy_pattern
from tokenmill.errors import InputError, MissingExtraError, NetworkError
from tokenmill.executors.references.model_names import is_in_usual_folder
from tokenmill.run_folder.listing.options import split_options

_WORD = r"[A-Za-z0-9_][A-Za-z0-9_.-]*"
_NAME = lazy_pattern(rf"[A-Za-z0-9][\w-]*/{_WORD}(?:@{_WORD})?", re.ASCII)
_FILE = lazy_pattern(
    r"\.(jsonl?|ndjson|csv|tsv|parquet|arrow|txt|md|pdf|xlsx|warc|gz|zst|bz2|xz|zip|tar|yaml)$"
)
_ADDRESS = lazy_pattern(
    rf"(?:https?://)?(?:www\.)?(?:hf|huggingface)\.co/datasets/(?P<name>{_WORD}/{_WORD})"
    r"(?:/(?:tree|blob)/(?P<revision>[^/?#]+)(?P<path>/[^?#]+?)?"
    r"|/viewer(?:/(?P<config>[^/?#]+)(?:/(?P<split>[^/?#]+))?)?)?/?(?:[?#].*)?"
)
"""Matches the web page of a data set, of one of its folders or files, or of its viewer.

A download link does not match, since it is read as a file on the web.
"""


def is_dataset_name(text: str) -> bool:
    """Return whether a text looks like the ``OWNER/NAME`` of a data set and not like a path.

    A text with a known file extension, or that starts with a common folder such as ``data/``, is a path.

    >>> is_dataset_name("trl-lib/Capybara"), is_dataset_name("data/train.jsonl"), is_dataset_name("./data")
    (True, False, False)
    """
    return bool(_NAME.fullmatch(text)) and not _FILE.search(text) and not is_in_usual_folder(text)


def resolve_dataset(text: str, name: str, where: str, home: Path) -> str:
    """Convert the name or web page of a Hub data set to ``hf://datasets/…``.

    Any other text is returned unchanged. If ``OWNER`` is a local folder, the text is a path and the Hub is
    not queried. A typo such as ``data/trian`` therefore never reads a stranger's data.

    Args:
        text: the value as the user typed it. Options after a ``#`` are kept.
        name: the name of the recipe's input.
        where: the location to show in an error.
        home: the installation folder, in which relative paths are searched too.

    Raises:
        InputError: the name is neither a path nor on the Hub.
    """
    location = split_options(text)[0]
    options = text.removeprefix(location)
    page = _ADDRESS.fullmatch(location)
    if page and not os.path.lexists(location):
        return _convert_address(page) + options
    if not is_dataset_name(location) or os.path.lexists(location.partition("/")[0]):
        return text
    if os.path.exists(home / location):
        return text
    from tokenmill.storage import hub  # deferred: it needs fsspec and urllib

    url = f"hf://datasets/{location}"
    try:
        hub.check_repository(url)
    except (InputError, MissingExtraError, NetworkError) as error:
        if isinstance(error, MissingExtraError):
            answer = "was not asked: huggingface-hub is not installed"
        elif isinstance(error, NetworkError):
            answer = error.got
        else:
            answer = f"answers: {error.what}"
        advice = (
            error.fix or f"first run this on a machine with internet: tokenmill fetch {url}{options} FOLDER"
        )
        raise InputError(
            f"the input {name!r} does not exist",
            where=where,
            expected=f"the path {storage.absolute(location)}, or a data set on the Hugging Face Hub",
            got=f"no such path, and the Hub {answer}",
            fix=f"check the path; for the Hub, {advice}",
        ) from None
    return url + options


def _convert_address(page: re.Match[str]) -> str:
    """Return the ``hf://`` URL for a match of ``_ADDRESS``, the address of a data set's web page."""
    revision = "" if page["revision"] in (None, "main") else f"@{page['revision']}"
    options = "".join(f"#{key}={unquote(page[key])}" for key in ("config", "split") if page[key])
    return f"hf://datasets/{page['name']}{revision}{unquote(page['path'] or '')}{options}"
