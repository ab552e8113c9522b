"""Tokenizers with short chat templates in the markup of the model families."""

import functools
import json
from typing import Any

from tests.support.small_tokenizers import make
from tokenmill.tokens.tokenizer import Tokenizer

_TOOLS = "{% if tools %}<|start|>tools\n{{ tools | tojson }}<|end|>{% endif %}"
_PROMPT = "{% if add_generation_prompt %}<|start|>assistant\n{% endif %}"
_HERMES = "<tool_call>\n{{ f | tojson }}\n</tool_call>{{ '' if loop.last else '\n' }}"


def _turns(call: str, *, before: str = "", after: str = "", content: str = "{{ m.content }}") -> str:
    return (
        "{% for m in messages %}<|start|>{{ m.role }}\n" + content + "{% if m.tool_calls %}" + before
        + "{% for c in m.tool_calls %}{% set f = c.function %}" + call + "{% endfor %}" + after
        + "{% endif %}<|end|>{% endfor %}"
    )  # fmt: skip


_THINKS = (
    "{% if m.reasoning_content and loop.last %}<think>\n{{ m.reasoning_content }}\n</think>\n\n{% endif %}"
)
_XML = (
    "<tool_call>\n<function={{ f.name }}>\n{% for k, v in f.arguments.items() %}<parameter={{ k }}>\n"
    "{{ v if v is string else v | tojson }}\n</parameter>\n{% endfor %}</function>\n</tool_call>"
)
_NEMO = (
    '{{ raise_exception(\'nine\') if c.id | length != 9 }}{{ (f | tojson)[:-1] }}, "id": "{{ c.id }}"}'
    "{{ '' if loop.last else ', ' }}"
)
_LLAMA = (
    "{{ raise_exception('one call') if not loop.first }}"
    "{{ {'name': f.name, 'parameters': f.arguments} | tojson }}"
)
_DEEPSEEK = (
    "<｜tool▁call▁begin｜>function<｜tool▁sep｜>{{ f.name + '\n```json\n' + f.arguments }}\n```"
    "<｜tool▁call▁end｜>"
)
_PYTHON = "{{ f.name }}({% for k, v in f.arguments.items() %}{{ k }}={{ v | tojson }}, {% endfor %})\n"
_MISTRAL = "[TOOL_CALLS]{{ f.name }}[ARGS]{{ f.arguments | tojson }}"
_GEMMA = (
    "<|tool_call>call:{{ f.name }}{{ '{' }}{% for k, v in f.arguments.items() %}{{ k }}:"
    """{{ '<|"|>' + v + '<|"|>' if v is string else v }}{{ '' if loop.last else ',' }}{% endfor %}"""
    "}<tool_call|>"
)
_HARMONY = (
    "{% for m in messages %}<|start|>{{ m.role }}{% if m.thinking %}<|channel|>analysis<|message|>"
    "{{ m.thinking }}<|end|><|start|>assistant{% endif %}{% if m.tool_calls %}"
    "{% set f = m.tool_calls[0].function %} to=functions.{{ f.name }}"
    "<|channel|>commentary json<|message|>{{ f.arguments | tojson }}<|call|>{% else %}"
    "{{ '<|channel|>final' if m.role == 'assistant' }}<|message|>{{ m.content }}"
    "{{ '<|return|>' if loop.last and m.role == 'assistant' else '<|end|>' }}{% endif %}{% endfor %}"
    "{% if add_generation_prompt %}<|start|>assistant{% endif %}"
)
TEMPLATES = {
    "plain": _turns("").replace("m.tool_calls", "[]") + _PROMPT,
    "qwen": _TOOLS + _turns(_HERMES, content=_THINKS + "{{ m.content }}") + _PROMPT
    + "{{ '<think>\n\n</think>\n\n' if add_generation_prompt and enable_thinking is false }}",
    "coder": _TOOLS + _turns(_XML) + _PROMPT,
    "llama": _TOOLS + _turns(_LLAMA) + _PROMPT,
    "nemo": _TOOLS + _turns(_NEMO, before="[TOOL_CALLS][", after="]") + _PROMPT,
    "mistral": "{# [THINK] #}" + _TOOLS + _turns(_MISTRAL) + _PROMPT,
    "deepseek": _turns(
        _DEEPSEEK,
        before="<｜tool▁calls▁begin｜>",
        after="<｜tool▁calls▁end｜>",
        content="{{ m.content.split('</think>')[-1] }}",
    ) + _PROMPT + "{{ '<think>\n' if add_generation_prompt }}",
    "olmo": _TOOLS + _turns(_PYTHON, before="<function_calls>", after="</function_calls>") + _PROMPT,
    "gemma": "{# <|channel> #}" + _TOOLS + _turns(_GEMMA) + _PROMPT,
    "harmony": _TOOLS + _HARMONY,
    "unknown": _TOOLS + _turns("<run {{ f.name }}>{{ f.arguments | tojson }}</run>") + _PROMPT,
}  # fmt: skip
TEMPLATES["described"] = TEMPLATES["unknown"]
DESCRIPTION = {
    "start_anchor": "<|start|>assistant\n",
    "fields": {
        "thinking": {"open": "<think>", "close": "</think>"},
        "tool_calls": {
            "open_pattern": r"\s*<run (?P<name>\w+)>",
            "close": "</run>",
            "repeats": True,
            "content": "json",
            "transform": {"type": "function", "function": {"name": "{name}", "arguments": "{content}"}},
        },
        "content": {"close": "<|end|>"},
    },
}
_SPECIAL = ("<|end|>", "<|start|>", "<|return|>", "<|call|>", "<|channel|>", "<|message|>", "[TOOL_CALLS]")
_SCHEMA = {
    "type": "object",
    "properties": {"a": {"type": "integer", "minimum": 0, "maximum": 9}, "unit": {"enum": ["m", "s"]}},
    "required": ["a"],
    "additionalProperties": False,
}
TOOLS = [
    {"type": "function", "function": {"name": name, "description": "A tool.", "parameters": _SCHEMA}}
    for name in ("twice", "half")
]


def chat_tokenizer(template: Any, **config: Any) -> Tokenizer:
    """A tokenizer of bytes with a chat template and further keys of its config."""
    made = make(*_SPECIAL, added=("<think>", "</think>", "<tool_call>", "</tool_call>"))
    config = {"eos_token": "<|end|>", "chat_template": template, **config}
    return Tokenizer(made.to_str().encode(), files={"tokenizer_config.json": json.dumps(config).encode()})


@functools.cache
def family(name: str) -> Tokenizer:
    """The tokenizer of one of ``TEMPLATES``."""
    configs = {"harmony": {"eos_token": "<|return|>"}, "described": {"response_template": DESCRIPTION}}
    return chat_tokenizer(TEMPLATES[name], **configs.get(name, {}))
