r"""Find and replace the *text cells* of a row: the single values in its text columns.

A text column may hold a list, an object or a conversation, so it can have many cells:

    title     Rowers win                                  joined
    messages  [{"role": "system", "content": "Be brief."},    hidden
               {"role": "user", "content": "Who won?"}]       joined

The row's text is its joined cells with line ends between them, here ``Rowers win\nWho won?``. The other cells
are not in the text, but blocks such as ``pii`` may still rewrite them. The readers use this module on plain
values, and ``data.row_text`` applies it to a document.
"""

import contextlib
import json
import re
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Literal, NamedTuple

import orjson

from tokenmill.data.formats.cells import format_cell
from tokenmill.data.text.json_text import make_keys_unique

Address = tuple[str | int, ...]
"""The keys and indices that lead to a cell. They may lead into a string that holds JSON."""
_KEY_ITSELF = -1
"""A last step in an address, which makes it refer to the preceding key instead of that key's value."""
CellKind = Literal["joined", "system", "hidden", "argument", "attachment"]
"""The role of a value in a row's text columns. Only ``joined`` values are in the row's text.

A ``system`` message is left out, because a long one that all conversations share would make them
near-duplicates. A speaker's name or an id is ``hidden``. An ``argument`` belongs to a tool call, or describes
a content part. An ``attachment``, such as an image, is not text, and is never rewritten.
"""
SPEAKERS = ("role", "from")
_BODY_KEYS = ("content", "value", "parts", "tool_calls")
"""Keys that hold the body of a message."""
_LABEL_KEYS = frozenset((*SPEAKERS, "name", "id", "type", "weight"))
"""Keys that describe a message, and do not belong in its text."""
_TOOL_CALL_KEYS = frozenset(("tool_calls", "function_call", "functionCall"))
"""Keys that hold tool calls."""
_ARGUMENT_KEYS = frozenset(("arguments", "args", "input", "parameters"))
"""Keys that hold the arguments of a tool call."""
_PART_TEXT_KEYS = frozenset(("content", "output", "refusal", "result", "text", "thinking", "value"))
"""Keys that hold the text of a content part, which is one item of a message's content."""

# Every string of a conversation may be rewritten, except the ids, types, roles and media that the following
# names identify.
_CALL_IDS = frozenset(("call_id", "tool_call_id", "tool_use_id", "toolCallId"))
_TYPE_KEYS = frozenset(("role", "type", "media_type", "mediaType", "mime_type", "mimeType"))
_ROLES = frozenset(
    ("assistant", "bot", "developer", "function", "function_call", "function_response", "gpt", "human")
) | {"model", "observation", "system", "tool", "user"}
"""Values of ``from`` that are roles, and not the name of a person."""
_MEDIA = frozenset(
    ("audio", "audio_url", "audios", "base64", "bytes", "file", "file_data", "fileData", "image", "image_url")
) | {"images", "inline_data", "inlineData", "input_audio", "input_image", "video", "video_url", "videos"}
"""Keys that hold media, and the types of content parts that hold media."""
_PAYLOAD_KEYS = frozenset(("data", "file_id", "file_uri", "fileUri", "format", "path", "url", "value"))
"""The keys of a media object that hold no text, unlike a caption or a transcript."""
_DATA_URL = re.compile(r"data:[\w/+.-]+;base64,\S*")
_MAIL_ADDRESS = re.compile(r"(?:mailto:)?[\w.+-]{1,64}@(?![\d.]+x\.)[\w-]+(?:\.[\w-]+)+")
"""Matches an e-mail address, but not the name of an image such as ``logo@2x.png``."""


class TextCell(NamedTuple):
    """One string, number or boolean in a row's text columns."""

    address: Address
    value: Any
    kind: CellKind

    @property
    def text(self) -> str:
        """The cell's value, formatted as a string."""
        return format_cell(self.value)

    @property
    def key(self) -> str:
        """The innermost column or key that holds the cell."""
        return next((step for step in reversed(self.address) if isinstance(step, str)), "")


class CellFinder:
    """Collects the strings, numbers and booleans in some columns or dotted paths of a row.

    They are stored as ``TextCell`` objects in ``cells``. Keys that may be data too, such as those in the
    arguments of tool calls, are collected in ``argument_keys``.
    """

    def __init__(self, row: Mapping[str, Any], keys: Sequence[str]) -> None:
        self.cells: list[TextCell] = []
        self.argument_keys: dict[Address, str] = {}
        for key in keys:
            self._follow(row, key, (), "joined")
        if len(keys) > 1 or any(key.count(".") > 1 for key in keys):
            self._drop_repeated_cells()

    def _drop_repeated_cells(self) -> None:
        """Drop the duplicates of cells that several paths have found, preferring the joined one."""
        seen = {cell.address for cell in self.cells if cell.kind == "joined"}
        cells = []
        for cell in self.cells:
            if cell.kind == "joined" or cell.address not in seen:
                cells.append(cell)
                seen.add(cell.address)
        self.cells = cells

    def _visit(self, value: Any, path: str, address: Address, kind: CellKind) -> None:
        """Add the cells at a dotted path within a value, or all its cells if the path is empty."""
        if isinstance(value, str) and (path or self._holds_json(value, address, kind)):
            with contextlib.suppress(orjson.JSONDecodeError):
                self._visit(orjson.loads(value), path, address, kind)
                return
        if isinstance(value, list):
            for index, item in enumerate(value):
                is_system = kind == "joined" and is_system_message(item)
                self._visit(item, path, (*address, index), "system" if is_system else kind)
        elif isinstance(value, dict):
            self._visit_object(value, path, address, kind)
        elif value is not None:
            self.cells.append(TextCell(address, value, kind))

    def _holds_json(self, text: str, address: Address, kind: CellKind) -> bool:
        """Return whether a string at the end of its path should be parsed as a JSON list or object."""
        is_whole_column = len(address) == 1
        if is_whole_column:
            return is_conversation(text)
        if address[-1] == "arguments" and _is_in_tool_call(address):
            return True
        return kind == "argument" and _may_be_json(text)

    def _follow(self, value: Mapping[str, Any], path: str, address: Address, kind: CellKind) -> None:
        """Follow the first step of a dotted path. A key that equals the whole path takes precedence."""
        if path in value:
            key = path
            remaining_path = ""
        else:
            key, _, remaining_path = path.partition(".")
        self._visit(value.get(key), remaining_path, (*address, key), kind)

    def _visit_keys(
        self, value: Mapping[str, Any], keys: Iterable[str], address: Address, kind: CellKind
    ) -> None:
        """Add the cells under some keys of an object. An empty key counts only in a tool call's arguments."""
        for key in keys:
            if (key or kind == "argument") and key in value:
                self._visit(value[key], "", (*address, key), kind)

    def _visit_object(self, value: dict[str, Any], path: str, address: Address, kind: CellKind) -> None:
        """Add the cells of an object, which may be a chat message, a content part or plain data."""
        if kind != "argument" and _is_message(value):
            self._visit_message(value, path, address, kind)
        elif path:
            self._follow(value, path, address, kind)
        elif kind != "argument" and _is_part(value, address):
            self._visit_part(value, address, kind)
        else:
            self._visit_keys(value, sorted(value), address, kind)
            if kind == "argument" or (_is_in_tool_call(address) and not _ARGUMENT_KEYS.isdisjoint(address)):
                data_keys = list(value)
            else:  # a key such as an address is data, unlike the name of a field
                data_keys = [key for key in value if not key.isidentifier()]
            self.argument_keys.update({(*address, key, _KEY_ITSELF): key for key in data_keys})

    def _visit_message(self, message: dict[str, Any], path: str, address: Address, kind: CellKind) -> None:
        """Add the cells of a chat message.

        If there is a ``path``, only the cells at that path can be part of the text.
        """
        if path:
            self._follow(message, path, address, kind)
        for key in sorted(message.keys() - {path}):
            if key in _TOOL_CALL_KEYS:
                self._visit_detail(message, key, address, "argument")
            elif path or key in _LABEL_KEYS or key in _CALL_IDS or key in _MEDIA:
                self._visit_detail(message, key, address, "hidden")
            elif key:
                self._visit(message[key], "", (*address, key), kind)

    def _visit_part(self, part: dict[str, Any], address: Address, kind: CellKind) -> None:
        """Add the cells of a content part of a message, such as a text or an image."""
        is_media = _has_media_type(part)
        for key in sorted(part):
            is_text = key in _PART_TEXT_KEYS or (key == "data" and part.get("type") == "text")
            if is_text and not (is_media and key in _PAYLOAD_KEYS):
                self._visit(part[key], "", (*address, key), kind)
            elif key == "source" and isinstance(part[key], dict) and not is_media:  # a document's source
                self._visit_part(part[key], (*address, key), kind)
            else:
                self._visit_detail(part, key, address, "argument", is_media=is_media)

    def _visit_detail(
        self, owner: dict[str, Any], key: str, address: Address, kind: CellKind, *, is_media: bool = False
    ) -> None:
        """Add the cells under a key of a message, content part or tool call that is not part of the text."""
        value = owner[key]
        address = (*address, key)
        if value is None or _is_structure(owner, key):
            return
        if key in _ARGUMENT_KEYS and kind == "argument":
            self._visit(value, "", address, kind)
        elif key == "id":  # hidden, so that an id does not make two equal rows differ
            self._visit_strings(value, address, "hidden", is_media=False)
        else:
            holds_media = key in _MEDIA or (is_media and (key in _PAYLOAD_KEYS or isinstance(value, dict)))
            self._visit_strings(value, address, kind, is_media=holds_media)

    def _visit_strings(self, value: Any, address: Address, kind: CellKind, *, is_media: bool) -> None:
        """Add the strings within a value as cells. Media become attachments."""
        # Some data sets store the tool calls as one JSON string.
        if isinstance(value, str) and _may_be_json(value):
            with contextlib.suppress(orjson.JSONDecodeError):
                value = orjson.loads(value)
        if isinstance(value, list):
            for index, item in enumerate(value):
                self._visit_strings(item, (*address, index), kind, is_media=is_media)
        elif isinstance(value, dict):
            for key in sorted(value):
                self._visit_detail(value, key, address, kind, is_media=is_media or _has_media_type(value))
        elif isinstance(value, str):
            is_mail_address = address[-1] == "value" and _MAIL_ADDRESS.fullmatch(value)
            is_payload = (is_media and not is_mail_address) or _DATA_URL.fullmatch(value)
            self.cells.append(TextCell(address, value, "attachment" if is_payload else kind))
        elif value is not None and (is_media or kind == "argument"):  # a number or a boolean
            self.cells.append(TextCell(address, value, "attachment"))


def _is_in_tool_call(address: Address) -> bool:
    return not _TOOL_CALL_KEYS.isdisjoint(address)


def _may_be_json(text: str) -> bool:
    return text.lstrip().startswith(("[", "{"))


def _has_media_type(value: Mapping[str, Any]) -> bool:
    return isinstance(value.get("type"), str) and value["type"] in _MEDIA


def _is_structure(owner: Mapping[str, Any], key: str) -> bool:
    """Return whether a key holds a role, a type or the id of a tool call."""
    value = owner[key]
    if not isinstance(value, str):
        return False
    if key == "id":  # an id belongs to a tool call if there is a function or arguments beside it
        return "function" in owner or not _ARGUMENT_KEYS.isdisjoint(owner)
    return key in _TYPE_KEYS or key in _CALL_IDS or (key == "from" and value in _ROLES)


def _is_message(value: Any) -> bool:
    """Return whether a value is a chat message, which is an object with a speaker and a body."""
    if not isinstance(value, dict):
        return False
    if "role" in value and "text" in value:
        return True
    return not value.keys().isdisjoint(SPEAKERS) and not value.keys().isdisjoint(_BODY_KEYS)


def _is_part(value: Mapping[str, Any], address: Address) -> bool:
    """Return whether an object is an item of a message's content, such as a text or an image."""
    is_list_item = isinstance(address[-1], int)
    if not is_list_item:  # the content may also be a single part
        return "type" in value and len(address) > 1 and address[-1] in ("content", "output")
    list_key = address[-2]
    if list_key not in _BODY_KEYS and list_key != "output":
        return False
    if "type" in value:
        return True
    # Gemini's parts have no type.
    return list_key == "parts" and any(key in _MEDIA or key in _TOOL_CALL_KEYS for key in value)


def is_system_message(value: Any) -> bool:
    """Return whether an item of a list is a message that instructs the model."""
    if not isinstance(value, dict):
        return False
    speaker = value.get("role", value.get("from"))
    if "content" in value or "value" in value:
        return speaker in ("system", "developer")
    # Only OpenAI's format calls system messages "developer". With other keys, a developer is a person.
    return speaker == "system" and ("text" in value or "parts" in value)


def is_conversation(text: str) -> bool:
    """Return whether a string is a JSON list of messages, which is how CSV holds a conversation."""
    if not text.startswith("["):
        return False
    try:
        items = orjson.loads(text)
    except orjson.JSONDecodeError:
        return False
    return bool(items) and all(map(_is_message, items))


def join_cells(cells: Iterable[TextCell]) -> str:
    r"""Return a row's text: its non-empty cells of the kind ``joined``, separated by line ends.

    >>> def join(row, *keys):
    ...     return join_cells(CellFinder(row, keys).cells)
    >>> chat = [{"role": "system", "content": "Be brief."}, {"role": "user", "content": "Why?"}]
    >>> join({"year": 1999, "note": None, "chat": chat}, "year", "note", "chat")
    '1999\nWhy?'
    >>> join({"role": "developer", "chat": chat}, "chat.content")
    'Why?'
    >>> join({"chat": [{"role": "system", "text": "Be brief."}, chat[1]]}, "chat")
    'Why?'
    >>> join({"thread": [{"role": "developer", "text": "Fixed."}]}, "thread.text")
    'Fixed.'
    """
    return "\n".join(filter(None, [cell.text for cell in cells if cell.kind == "joined"]))


def list_text_columns(keys: Iterable[str], columns: Iterable[str]) -> list[str]:
    """Return the columns that the given column names or dotted paths refer to."""
    names = set(columns)
    found = (key if key in names else key.partition(".")[0] for key in keys)
    return [name for name in dict.fromkeys(found) if name in names]


def replace_cells(value: Any, edits: Mapping[Address, Any]) -> Any:
    """Return a copy of a value with new values at the addresses in ``edits``.

    The original is not changed, and shares its unedited parts with the copy.

    >>> row = {"chat": '[{"content": "Hi"}, {"content": "Bye"}]'}
    >>> replace_cells(row, {("chat", 1, "content"): "So long"})
    {'chat': '[{"content": "Hi"}, {"content": "So long"}]'}
    """
    if () in edits:  # the empty address refers to the value itself
        return edits[()]
    if isinstance(value, str):  # unlike orjson, this parser keeps integers of any size
        return json.dumps(replace_cells(json.loads(value), edits), ensure_ascii=False)
    # Group the edits by the first step of their address, and apply each group to that key or index.
    edits_by_key: dict[str | int, dict[Address, Any]] = {}
    new_keys = {}
    for address, new_value in edits.items():
        if address[1:] == (_KEY_ITSELF,):
            new_keys[address[0]] = new_value
        else:
            edits_by_key.setdefault(address[0], {})[address[1:]] = new_value
    edited = value.copy()
    for key, inner_edits in edits_by_key.items():
        edited[key] = replace_cells(value[key], inner_edits)
    # Rename the edited keys, and keep apart any that have become equal.
    if new_keys:
        unique_keys = make_keys_unique({key: new_keys.get(key, key) for key in edited})
        return {unique_keys[key]: item for key, item in edited.items()}
    return edited
