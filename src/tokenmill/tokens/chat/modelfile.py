"""Write an Ollama ``Modelfile`` that builds the same prompts as a model's chat template.

The GGUF export calls this module. From 0.30 on, Ollama runs a GGUF file's Jinja template if that has tools or
thinking (``server/images.go``, ``shouldPreferChatTemplate``). Otherwise, and in all earlier releases, it
follows the Modelfile's template, which is in Go's template language (docs.ollama.com/modelfile). To translate
the chat template, it is rendered with marker strings as messages, and cut at the markers. That gives the
*frame*, the fixed texts between the messages:

    opening ─────────────────────────┐           ┌─ before_reply
                                     ├─► USER ───┤
    before_system SYSTEM after_system┘     ▲     └─ before_answer ANSWER after_answer ─┐
                                           └───────────────────────────────────────────┘

Test conversations are then built from the frame and compared with the chat template's output. Any difference
is reported to the user.
"""

import functools
import json
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from tokenmill.errors import FormatError, InputError
from tokenmill.tokens.chat.formats import reasoning_marks
from tokenmill.tokens.chat.messages import Chat, Message
from tokenmill.tokens.chat.template import chat_encoder
from tokenmill.tokens.tokenizer import Tokenizer

MODELFILE_NAME = "Modelfile"
_SYSTEM, _USER, _ANSWER, _NEXT = (f"Marker{name}Text" for name in ("System", "User", "Answer", "Next"))
_TEXTS = ('Is 1 < 2 & "é"?\nSay so.', "Yes, it is.", "Why?", "It comes first.", "Thanks")
"""The turns of the conversations that are compared."""
_OTHER_SYSTEM = "Be brief.\nBe kind."
_Render = Callable[[Sequence[str], str], str]
"""Renders alternating user and assistant turns, and a system prompt, with the chat template."""


@dataclass(frozen=True, kw_only=True)
class Modelfile:
    """The text of an Ollama Modelfile, and how its prompts differ from the chat template's."""

    text: str
    differences: tuple[str, ...]
    """A sentence for each kind of conversation whose prompt in Ollama is not the chat template's."""
    hub_files: Mapping[str, str]
    """The same settings as the files that ``ollama run hf.co/…`` reads (huggingface.co/docs/hub/ollama)."""


@dataclass(frozen=True, kw_only=True)
class _Frame:
    """The fixed texts that a chat template puts between messages, as in the module's drawing."""

    opening: str
    around_system: tuple[str, ...]
    """The texts before and after the system prompt. Empty if the template has no place for one."""
    before_reply: str
    before_answer: str
    after_answer: str

    def join(self, turns: Sequence[str], system: str) -> str:
        """Return the prompt that Ollama would build from this frame's ``_go_template``."""
        text = system.join(self.around_system) if system and self.around_system else self.opening
        for index, turn in enumerate(turns):
            is_answer = index % 2 == 1
            text += (self.before_answer + turn + self.after_answer) if is_answer else turn
        return text + self.before_reply


def build_modelfile(
    tokenizer: Tokenizer,
    gguf_name: str,
    system_prompt: str = "",
    options: Mapping[str, Any] | None = None,
    *,
    is_fallback: bool = False,
) -> Modelfile:
    """Build the Modelfile for a GGUF file in the same folder.

    ``system_prompt`` is the default for clients that send none. ``options`` are variables of the chat
    template, such as ``enable_thinking``, and apply to all requests. ``is_fallback`` means that current
    releases of Ollama run the GGUF file's own template instead.

    Raises:
        FormatError: Ollama cannot build even the prompt for a single question.
    """
    differences: list[str] = []
    files = {"template": "{{ .Prompt }}"}
    if tokenizer.special.chat_template:
        render = functools.partial(render_turns, tokenizer, options or {})
        frame = _find_frame(tokenizer, render, system_prompt)
        scope = " Ollama 0.30 and later do not have this limit." if is_fallback else ""
        differences += [
            difference + scope for difference in _find_differences(tokenizer, render, frame, system_prompt)
        ]
        differences += _find_token_differences(tokenizer, frame, system_prompt)
        files["template"] = _go_template(frame, _begin_text(tokenizer))
        # The Go template already has this system prompt as its default. SYSTEM only makes it visible.
        is_default_system = frame.join(_TEXTS[:1], system_prompt) == frame.join(_TEXTS[:1], "")
        if is_default_system and _is_quotable(system_prompt):
            files["system"] = system_prompt
    lines = [f"FROM ./{gguf_name}", *(f'{name.upper()} """{text}"""' for name, text in files.items())]
    stops = [tokenizer.decode([stop_id]) for stop_id in tokenizer.special.stop_ids]
    for stop in stops:
        if _is_quotable(stop):
            lines.append(f'PARAMETER stop """{stop}"""')
        else:
            differences.append(f"A Modelfile cannot name the stop token {stop!r}.")
    lines.append("PARAMETER repeat_penalty 1")  # Ollama's default changes even greedy answers
    files["params"] = json.dumps({"stop": stops, "repeat_penalty": 1})
    comments = [f"# {difference}" for difference in differences]
    return Modelfile(text="\n".join([*comments, *lines, ""]), differences=tuple(differences), hub_files=files)


def prefers_jinja(template: str) -> bool:
    """Return whether Ollama from 0.30 on finds tools or thinking in a GGUF file's template, and runs it."""
    if "tools" in template or "tool_call" in template or ("<think>" in template and "</think>" in template):
        return True
    cuts_reasoning = "content.split('</think>')" in template.replace('"', "'")
    return cuts_reasoning and "reasoning_content" not in template and "<SPECIAL_12>" not in template


def _is_quotable(text: str) -> bool:
    """Return whether Ollama reads a text unchanged between triple quotes.

    Ollama drops characters that are not printable.
    """
    if not text or '"""' in text or text.endswith('"'):
        return False
    return text.replace("\n", "").isprintable()


def render_turns(tokenizer: Tokenizer, options: Mapping[str, Any], turns: Sequence[str], system: str) -> str:
    """Render alternating user and assistant turns, or return "" if the chat template refuses them."""
    messages = [Message("system", system)] if system else []
    messages += [Message("assistant" if index % 2 else "user", turn) for index, turn in enumerate(turns)]
    encoder = chat_encoder(tokenizer)
    try:
        return encoder.plain(encoder.render(Chat(tuple(messages), options=options)))
    except (FormatError, InputError):
        return ""


def _cut(text: str, *markers: str) -> tuple[str, ...]:
    """Split a text at the markers, or return () unless each occurs exactly once and in this order."""
    if any(text.count(marker) != 1 for marker in markers):
        return ()
    parts = []
    for marker in markers:
        before, found, text = text.partition(marker)
        if not found:
            return ()
        parts.append(before)
    return (*parts, text)


def _find_frame(tokenizer: Tokenizer, render: _Render, system_prompt: str) -> _Frame:
    """Find the fixed texts that the chat template puts around messages, by rendering marker strings."""
    around_user = _cut(render([_USER], system_prompt), _USER)
    expected = render(_TEXTS[:1], system_prompt)
    if not around_user or _TEXTS[0].join(around_user) != expected:
        raise FormatError(
            "Ollama cannot build the prompt of this chat template",
            where="chat_template",
            expected="a template that puts fixed texts around a user's message",
            got=f"{expected!r:.200}" if expected else "one that refuses such a conversation",
            fix="export with the format gguf, for a program that runs Jinja, such as llama-server --jinja",
        )
    opening, before_reply = around_user
    around_turns = _cut(render([_USER, _ANSWER, _NEXT], system_prompt), _USER, _ANSWER, _NEXT)
    around_system = _cut(render([_USER], _SYSTEM), _SYSTEM, _USER)[:2]
    if around_turns:
        _, before_answer, after_answer, _ = around_turns
    else:  # the template cannot render several turns in this way, so assume the simplest form
        before_answer = before_reply
        after_answer = tokenizer.decode([tokenizer.special.end_id])
    return _Frame(
        opening=opening,
        around_system=around_system,
        before_reply=before_reply,
        before_answer=before_answer,
        after_answer=after_answer,
    )


def _find_differences(tokenizer: Tokenizer, render: _Render, frame: _Frame, default: str) -> Iterator[str]:
    """Yield a sentence for each way in which the frame's prompts differ from the chat template's."""

    def differs(turns: Sequence[str], system: str = "") -> bool:
        return frame.join(turns, system) != render(turns, system or default)

    template = tokenizer.special.chat_template
    systems = ["", _OTHER_SYSTEM] if frame.around_system else [""]
    if not frame.around_system:
        yield "Ollama ignores a client's system prompt: the chat template has no fixed place for one."
    elif differs(_TEXTS[:1], _OTHER_SYSTEM):
        yield "With a client's system prompt, Ollama's prompt is not the chat template's."
    marks = reasoning_marks(template)
    if any(differs(_TEXTS[:count], system) for count in (3, 5) for system in systems):
        yield "From the second question on, Ollama's prompt is not the chat template's."
    elif differs([_USER, f"{marks.opening}Hm.{marks.closing}{_ANSWER}", _NEXT]):
        yield "Ollama keeps the reasoning of earlier answers in the prompt, unlike the chat template."
    # Pad the first question, all turns, and the system prompt with white space, in turn.
    padded_turns = [f" {turn}\n" for turn in _TEXTS[:3]]
    padded_system = f" {_OTHER_SYSTEM}\n" if frame.around_system else ""
    for turns, system in ((padded_turns[:1], ""), (padded_turns, ""), (_TEXTS[:1], padded_system)):
        if differs(turns, system) and not differs([turn.strip() for turn in turns], system.strip()):
            yield "Ollama keeps white space around a message, which the chat template removes."
            break
    if "strftime_now" in template:
        yield "If the chat template puts the date into the prompt, in Ollama it stays that of the export."
    if "tools" in template or tokenizer.special.tool_template:
        yield "The Modelfile has no tools, so Ollama refuses requests with them."


def _find_token_differences(tokenizer: Tokenizer, frame: _Frame, default: str) -> Iterator[str]:
    """Yield a sentence for each way in which Ollama tokenizes the prompt differently, with any template."""
    begin = _begin_text(tokenizer)
    if not all(text.startswith(begin) for text in (frame.opening, *frame.around_system[:1])):
        yield f"Ollama begins every prompt with {begin!r}, unlike the chat template."
    if chat_encoder(tokenizer).control(default) != default:
        yield "The system prompt spells a special token, which Ollama does not read as plain text."


def _begin_text(tokenizer: Tokenizer) -> str:
    """Return the token that Ollama itself puts before a prompt, if any."""
    return tokenizer.decode(tokenizer.special.begin)


def _go_template(frame: _Frame, begin: str) -> str:
    """Return the frame as a Go template for Ollama, where ``.System`` holds all system messages."""
    opening = _go_text(frame.opening.removeprefix(begin))
    if frame.around_system:
        before, after = frame.around_system
        system = _go_text(before.removeprefix(begin)) + "{{ .System }}" + _go_text(after)
        opening = "{{- if .System }}" + system + "\n{{- else }}" + opening + "\n{{- end }}"
    lines = [
        opening,
        '{{- $last := "" }}',
        "{{- range .Messages }}",
        '{{- if eq .Role "assistant" }}' + _go_text(frame.before_answer) + "{{ .Content }}",
        "{{- $last = .Role }}",
        '{{- else if ne .Role "system" }}',
        '{{- if eq $last "assistant" }}' + _go_text(frame.after_answer),
        "{{- else if $last }}" + _go_text("\n\n") + "{{ end }}{{ .Content }}",
        "{{- $last = .Role }}",
        "{{- end }}",
        "{{- end }}",
        '{{- if ne $last "assistant" }}' + _go_text(frame.before_reply) + "{{ end }}",
    ]
    return "\n".join(lines)


def _go_text(text: str) -> str:
    """Return a Go template action that prints a text.

    The text is escaped, so that it can end neither the action nor the Modelfile's quotes.
    """
    quoted = json.dumps(text, ensure_ascii=False)
    return "{{ " + "".join(char if char.isprintable() else f"\\U{ord(char):08x}" for char in quoted) + " }}"
