"""Edit the values inside JSON text, so that it stays valid and its other formatting is preserved.

Blocks that rewrite the cells of a table use this module when a cell holds a JSON list or object. Parsing and
serializing it again would change spacing, escapes and the spelling of numbers, so the text is edited token by
token instead.
"""

import json
import re
from collections.abc import Callable, Iterator, Mapping

_STRING = r'"(?:[^"\\]|\\.)*"'
_SCALAR_OR_BRACE = re.compile(rf"(?P<token>{_STRING}|-?\d[\d.eE+-]*)(?P<colon>\s*:)?|[{{}}]")
"""Matches a brace, or a string or number. The group ``colon`` is set if that token is a key."""
_OPENING = re.compile(r"[\[{]")
_VALID_TOKEN = re.compile(
    r"""\s*(?: (?P<opening>[\[{]) | (?P<closing>[\]}]) | [,:]
    | (?: "(?:[^"\\\n]|\\["\\/bfnrt]|\\u[0-9a-fA-F]{4})*"
        | -?\d+(?:\.\d+)?(?:[eE][+-]?\d+)? | true | false | null | NaN | -?Infinity
      ) (?=\s*(?:[,:\]}]|\Z))
    )""",
    re.X,
)
"""Matches one valid JSON token. A scalar counts only if a separator, a bracket or the end follows it."""
_KEY_OR_ESCAPE = re.compile(r'"\s*:|\\')
_STRING_OR_BARE = re.compile(rf'{_STRING}|[^"\s,:\[\]{{}}](?:[^",:\[\]{{}}]*[^"\s,:\[\]{{}}])?')
"""Matches a JSON string, or an unquoted value between JSON's punctuation."""


def is_json_container(text: str) -> bool:
    """Return whether a text is a valid JSON list or object."""
    return text.lstrip().startswith(("[", "{")) and _is_json(text)


def _is_json(text: str) -> bool:
    try:
        json.loads(text, strict=False)
    except (ValueError, RecursionError):
        return False
    return True


def count_distinct_keys(text: str) -> int:
    """Count the distinct keys of every object in a JSON text, or return -1 if the text is invalid.

    >>> count_distinct_keys('{"a": {"b": 1, "b": 2}}'), count_distinct_keys('{"a": 1-2}')
    (2, -1)
    """
    sizes: list[int] = []
    try:
        json.loads(text, strict=False, object_hook=lambda entries: sizes.append(len(entries)))
    except (ValueError, RecursionError):
        return -1
    return sum(sizes)


def find_embedded_json(text: str) -> Iterator[tuple[int, int]]:
    r"""Yield the spans of the JSON lists and objects in a text that contain a key or an escape.

    The time is linear. If the JSON is cut off, its span ends after the last complete entry, so that a key
    is not separated from its value.

    >>> text = 'See [1]: <result>{"a": [2]}</result> ["b\\n", "c {"d": e}'
    >>> [text[start:end] for start, end in find_embedded_json(text)]
    ['{"a": [2]}', '["b\\n",']
    """
    position = 0
    while opening := _OPENING.search(text, position):
        end, position = _scan_container(text, opening.end())
        if _KEY_OR_ESCAPE.search(text, opening.start(), end):
            yield opening.start(), end


def _scan_container(text: str, position: int) -> tuple[int, int]:
    """Scan the JSON after an opening bracket.

    Returns:
        The end of the last complete entry, and the end of the last valid token.
    """
    entry_end = position
    depth = 1
    while token := _VALID_TOKEN.match(text, position):
        position = token.end()
        if token["opening"]:
            depth += 1
        elif token["closing"]:
            depth -= 1
        # A closing bracket, a comma or the end of the text completes an entry.
        if token["closing"] or token[0].endswith(",") or position == len(text):
            entry_end = position
        if depth == 0:
            break
    return entry_end, position


def make_keys_unique(new_keys: Mapping[str, str]) -> dict[str, str]:
    """Number the renamed keys of an object that would collide. Unchanged keys keep their names.

    >>> make_keys_unique({"a": "x", "b": "x", "x": "x"})
    {'a': 'x (2)', 'b': 'x (3)', 'x': 'x'}
    """
    unique = {old: new for old, new in new_keys.items() if old == new}
    taken = set(unique)
    last_numbers: dict[str, int] = {}
    for old, new in new_keys.items():
        if old == new:
            continue
        name = new
        while name in taken:
            last_numbers[new] = last_numbers.get(new, 1) + 1
            name = f"{new} ({last_numbers[new]})"
        taken.add(name)
        unique[old] = name
    return {old: unique[old] for old in new_keys}


def rewrite_scalars(text: str, rewrite: Callable[[str, str], str]) -> str:
    r"""Apply ``rewrite`` to each decoded key, string and number of a JSON text.

    A number that changes becomes a string. Keys that become equal are numbered, so that their object keeps
    all its entries.

    Args:
        text: valid JSON, or a span that ``find_embedded_json`` has found.
        rewrite: is called with the most recent key and a value, or with "" and a key.

    >>> rewrite_scalars(r'{"to":"a\nb",  "n": 1.50}', lambda key, value: value.replace("b", key))
    '{"to":"a\\nto",  "n": 1.50}'
    """
    # First pass: rewrite all scalars, and note those that change.
    last_key = ""
    keys_by_object: list[dict[str, str]] = [{}]  # the old and new keys of each object; 0 is the top level
    open_objects = [0]  # a stack of indices into ``keys_by_object``
    changes = []
    for match in _SCALAR_OR_BRACE.finditer(text):
        token = match["token"]
        if match[0] == "{":
            open_objects.append(len(keys_by_object))
            keys_by_object.append({})
        elif match[0] == "}" and len(open_objects) > 1:
            open_objects.pop()
        elif token:
            is_key = bool(match["colon"])
            value = json.loads(token, strict=False) if token.startswith('"') else token
            new_value = rewrite("" if is_key else last_key, value)
            if is_key:
                last_key = new_value
                keys_by_object[open_objects[-1]][value] = new_value
            if new_value != value:
                changes.append((match, open_objects[-1], value, new_value))

    # Second pass: all keys of each object are known now, so they can be made unique and written.
    unique_keys = [make_keys_unique(keys) for keys in keys_by_object]
    parts = []
    copied_end = 0
    for match, object_index, value, new_value in changes:
        replacement = unique_keys[object_index][value] if match["colon"] else new_value
        had_unicode_escapes = "\\u" in match["token"]
        parts += [text[copied_end : match.start()], json.dumps(replacement, ensure_ascii=had_unicode_escapes)]
        copied_end = match.end("token")
    return "".join([*parts, text[copied_end:]])


def quote_replaced_numbers(old_text: str, new_text: str) -> str:
    """Quote the values that an edit has turned into invalid JSON, such as a masked number.

    This applies if the old text was JSON as a whole, and otherwise to each of its lines that was.

    >>> quote_replaced_numbers('{"card": 4539, "n": 1}', '{"card": 0000, "n": 1}')
    '{"card": "0000", "n": 1}'
    """
    if is_json_container(old_text) or old_text.count("\n") != new_text.count("\n"):
        return _quote_bare_values(old_text, new_text)
    return "\n".join(map(_quote_bare_values, old_text.split("\n"), new_text.split("\n")))


def _quote_bare_values(old_text: str, new_text: str) -> str:
    """Quote the invalid values in ``new_text``, if the old text was JSON and this makes it JSON again."""
    if old_text == new_text or not is_json_container(old_text) or _is_json(new_text):
        return new_text
    quoted = _STRING_OR_BARE.sub(
        lambda match: match[0] if _is_json(match[0]) else json.dumps(match[0], ensure_ascii=False), new_text
    )
    return quoted if is_json_container(quoted) else new_text
