"""Read the folder of requests that ``prepare`` has lm-eval write, and which the jobs get as input.

    tasks.json       version, options, and the tasks and groups as ``stored`` describes them
    requests.jsonl   a line per item: task, id, prompt version, requests
    rows.jsonl       a line per item, in the same order: its row of the data set, for scoring
    punkt_tab/       nltk's English sentence model, if a task needs it

A request is ``{type, index, repeats, text}``, with ``continuation`` for the type ``loglikelihood`` and
``options`` for ``generate_until``. Conversations are embedded in the text as JSON messages, without a chat
template. All models therefore get the same requests, and their results can be compared item by item.
"""

import hashlib
import json
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Any

from tokenmill import storage
from tokenmill.errors import FormatError, InputError
from tokenmill.run_folder.jobs.job import Piece

VERSION = 1
MANIFEST = "tasks.json"
REQUESTS = "requests.jsonl"
ROWS = "rows.jsonl"
PUNKT = "punkt_tab"
# lm-eval's request types.
LOGLIKELIHOOD = "loglikelihood"
ROLLING = "loglikelihood_rolling"
GENERATE = "generate_until"
HarnessRequest = Mapping[str, Any]
_MARK = "\ufdd2"
"""A Unicode noncharacter that marks the start and the end of a conversation in a request's text."""


@dataclass(frozen=True, kw_only=True)
class HarnessItem:
    """The requests of one row of a data set."""

    task: str
    id: str
    """The position of the item's row among the rows of its task."""
    prompt_version: str
    requests: Sequence[HarnessRequest]

    @cached_property
    def digest(self) -> str:
        """SHA-256 of the requests."""
        return hashlib.sha256(storage.dump_json(self.requests)).hexdigest()


def conversation_text(messages: Sequence[Mapping[str, str]], add_generation_prompt: bool = True) -> str:
    """Encode a conversation so that it can be embedded in a request's text.

    Without ``add_generation_prompt``, the model continues the last message.
    """
    return _MARK + json.dumps({"messages": messages, "is_open": not add_generation_prompt}) + _MARK


def split_conversations(text: str) -> list[str | dict[str, Any]]:
    """Split a request's text into its plain parts and its embedded conversations, in order.

    >>> split_conversations(conversation_text([{"role": "user", "content": "2+2?"}]) + "A:")
    [{'messages': [{'role': 'user', 'content': '2+2?'}], 'is_open': False}, 'A:']
    """
    parts = text.split(_MARK)  # the parts at odd positions are between two marks, and so are conversations
    return [json.loads(part) if number % 2 else part for number, part in enumerate(parts) if part]


def readable(text: str) -> str:
    """Return a request's text for display, with a paragraph for each message of its conversations."""
    texts = []
    for part in split_conversations(text):
        if isinstance(part, str):
            texts.append(part)
        else:
            paragraphs = [f"{message['role']}: {message['content']}" for message in part["messages"]]
            texts.append("\n\n".join(paragraphs))
    return "".join(texts)


def read_manifest(pieces: Sequence[Piece]) -> dict[str, Any]:
    """Read ``tasks.json`` from the folder of requests.

    Raises:
        InputError: the input is not a folder of requests.
        FormatError: the folder has another format version.
    """
    manifest: dict[str, Any] = storage.read_json(_find_file_url(pieces, MANIFEST))
    if manifest.get("version") != VERSION:
        got = str(manifest.get("version"))
        raise FormatError(
            "the lm-eval requests have an unsupported format version",
            where=MANIFEST,
            expected=str(VERSION),
            got=got,
        )
    return manifest


def lines_of(pieces: Sequence[Piece], name: str) -> Iterator[bytes]:
    """Yield the lines of a file in the folder of requests. Raises ``InputError`` if it is missing."""
    with storage.open_input(_find_file_url(pieces, name)) as file:
        yield from file


def _find_file_url(pieces: Sequence[Piece], name: str) -> str:
    """Return the URL of the file ``name`` in the folder of requests. Raises ``InputError`` if missing."""
    for piece in pieces:
        if piece.url.endswith(f"/{name}"):
            return piece.url
    raise InputError(
        "the input is not a folder of lm-eval requests",
        where="inputs.requests",
        expected=f"a folder with {name}",
        fix="pass the folder that harness.prepare.write_requests returns",
    )
