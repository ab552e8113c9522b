"""Write a model's prompt defaults into its exported chat template, so that other programs apply them.

The *prelude* is a few lines of Jinja before the template, which set the default system prompt and options.

    export: add_prelude(template, defaults) ──► other programs run it
                                            └─► split_prelude, wherever tokenmill reads a tokenizer

So tokenmill renders only the original template, and the next export again has a single prelude.

llama.cpp and Ollama pass ``enable_thinking=true`` even if the client does not ask for it
(``common/chat.cpp``, ``server/routes.go``). That value therefore overrides a default of false only if
``documents`` is defined, as it always is in transformers, or if the client sets ``reasoning_effort``.
Likewise llama.cpp passes today's ``date_string``, so there only a different date counts as the client's.
"""

import ast
import re
from collections.abc import Mapping
from typing import Any
from urllib.parse import parse_qsl, urlencode

from tokenmill.tokens.chat.defaults import PromptDefaults

THINKING = "enable_thinking"
DATE = "date_string"
_BEGIN = "{#- tokenmill: defaults of the fine-tuning -#}\n"
_END = "{#- tokenmill: end of the defaults "
_EXPECTS_TOOLS = "{#- Every prompt of the fine-tuning listed functions to call. -#}"
"""A Jinja comment that records ``expects_tools``.

It avoids the word "tools", which would make Ollama think that the template supports them.
"""
_COLUMNS = ("{#- Columns of the fine-tuning: ", " -#}")
"""The texts around the trained columns, which are URL-encoded so that they cannot end the comment."""
_SET_SYSTEM = (
    '{%- if messages and messages[0]["role"] not in ["system", "developer"] %}'
    '{%- set messages = [{"role": "system", "content": ',
    "}] + (messages | list) %}{%- endif %}",
)
"""The texts around the system prompt."""
# Patterns of the prelude's lines, which capture the values.
_SYSTEM_PATTERN = '(".*")'.join(map(re.escape, _SET_SYSTEM))
_COLUMNS_PATTERN = r"(\S+)".join(map(re.escape, _COLUMNS))
_SET_OPTION = r"\{%- if (\w+) is not defined[^{]*%\}\{%- set \1 = (.*) %\}\{%- endif %\}"
_IS_SERVERS_DATE = (
    '(documents is not defined and strftime_now is defined and date_string == strftime_now("%d %b %Y"))'
)
"""A Jinja condition: ``date_string`` is today's date, as llama.cpp passes it without being asked."""
_IS_SERVERS_THINKING = "(documents is not defined and reasoning_effort is not defined)"
"""A Jinja condition: ``enable_thinking`` may have been set by the server rather than by the client."""
_ESCAPES = str.maketrans({"\\": "\\\\", '"': '\\"', "\n": "\\n", "\r": "\\r", "\t": "\\t"})
"""The escapes in string literals. llama.cpp's Jinja has no numeric escapes, so no others are used."""


def add_prelude(template: str, defaults: PromptDefaults) -> str:
    """Return the template with a prelude that applies the defaults as ``PromptDefaults.apply`` does.

    An existing prelude is replaced.

    >>> defaults = PromptDefaults(system_prompt='Say "Hi".', columns={"prompt": "text"})
    >>> split_prelude(add_prelude("{{ messages }}", defaults)) == ("{{ messages }}", defaults)
    True
    """
    template = split_prelude(template)[0]
    lines = [_EXPECTS_TOOLS] if defaults.expects_tools else []
    if defaults.columns:
        lines.append(urlencode(sorted(defaults.columns.items())).join(_COLUMNS))
    if defaults.system_prompt:
        lines.append(_write_literal(defaults.system_prompt).join(_SET_SYSTEM))
    # In alphabetical order, enable_thinking is decided before reasoning_effort gets its default.
    for name, value in sorted(defaults.options.items()):
        if not name.isidentifier() or name not in template:  # the template cannot read it
            continue
        condition = f"{name} is not defined"
        if name == THINKING and not value:
            condition += f" or {_IS_SERVERS_THINKING}"
        elif name == DATE:
            condition += f" or {_IS_SERVERS_DATE}"
        lines.append(f"{{%- if {condition} %}}{{%- set {name} = {_write_literal(value)} %}}{{%- endif %}}")
    if not template or not lines:
        return template
    closing = "#}" if template[0].isspace() else "-#}"  # the minus would remove the template's own space
    return _BEGIN + "\n".join([*lines, _END + closing, template])


def split_prelude(template: str) -> tuple[str, PromptDefaults]:
    """Return the original template and the defaults that ``add_prelude`` gave it.

    A user may have edited the default values. If anything else in the added lines was edited, they stay a
    part of the template.
    """
    unchanged = template, PromptDefaults()
    if not template.startswith(_BEGIN.rstrip()):
        return unchanged
    prelude, found, after_prelude = template.partition(f"\n{_END}")
    system_prompt = ""
    options = {}
    columns = {}
    lines = prelude.replace("\r", "").split("\n")[1:]
    try:
        for line in lines:
            if match := re.fullmatch(_SYSTEM_PATTERN, line):
                system_prompt = str(_read_literal(match[1]))
            elif match := re.fullmatch(_SET_OPTION, line):
                options[match[1]] = _read_literal(match[2])
            elif match := re.fullmatch(_COLUMNS_PATTERN, line):
                columns = dict(parse_qsl(match[1]))
            elif line != _EXPECTS_TOOLS:
                return unchanged
    except (ValueError, TypeError, SyntaxError, RecursionError, MemoryError):  # raised by literal_eval
        return unchanged
    if not found:
        return unchanged
    defaults = PromptDefaults(
        system_prompt=system_prompt, options=options, expects_tools=_EXPECTS_TOOLS in lines, columns=columns
    )
    return after_prelude.partition("\n")[2], defaults


def has_edited_prelude(template: str) -> bool:
    """Return whether a template has a prelude that was edited so that ``split_prelude`` cannot remove it."""
    rest = split_prelude(template)[0]
    return any(mark in rest for mark in (_BEGIN.rstrip(), _END, _SET_SYSTEM[0]))


def _write_literal(value: Any) -> str:
    """Return a JSON value in the notation that Python, Jinja and llama.cpp's Jinja have in common."""
    if isinstance(value, str):
        return f'"{value.translate(_ESCAPES)}"'
    if isinstance(value, Mapping):
        pairs = (f"{_write_literal(key)}: {_write_literal(item)}" for key, item in value.items())
        return "{ " + ", ".join(pairs) + " }"
    if isinstance(value, list | tuple):
        return "[" + ", ".join(map(_write_literal, value)) + "]"
    if isinstance(value, float) and "e" in repr(value):  # llama.cpp reads no exponents
        return f"{value:.40f}"
    return repr(value)


def _read_literal(text: str) -> Any:
    return ast.literal_eval(text.replace("\0", "\\x00"))
