"""Compare the rendering of real chat templates with transformers', and parse back what they render.

    PYTHONPATH=PEER python -m tools.compare.templates PEER/trl/chat_templates llama.cpp/models/templates --trl

Each template gets a tokenizer of bytes, with the special tokens that it spells. Conversations with a system
message, reasoning, template options, tools, calls and results must give transformers' ids. Answers with
reasoning and calls must parse back, whole and by characters. With --trl, a template that TRL has a
response_template for is also parsed by that description. A table names every exception.
"""

import json
import re
import sys
from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping
from dataclasses import replace
from importlib import import_module
from pathlib import Path
from typing import Any
from unittest.mock import MagicMock

import tokenizers
from tools.lib.program import new_parser, new_row, report

from tokenmill.errors import TokenmillError
from tokenmill.tokens.chat.messages import Chat, Message, ToolCall, linked
from tokenmill.tokens.chat.parsing import parse_reply, reads_calls, reply_parser
from tokenmill.tokens.chat.turns import ids_after_turn, last_turn
from tokenmill.tokens.prompts import conversation_ids, prompt_ids
from tokenmill.tokens.tokenizer import Tokenizer

TOKEN = re.compile(
    r"<[|｜][^\s<>'\"{}]+>|<\w+\|>|<\w+_of_\w+>|<seed:[be]os>|</s>|\[/?[A-Z_]{4,}\]|\[e~\[|<SPECIAL_\d+>|<sep>|</assistant>"
    r'|<\|"\|>'
)
END = re.compile(r"(?i)turn|of.[stu]|eo|end\|>|/s|sep|e~|SPECIAL|/assistant")
FAMILIES = re.compile(
    "(?i)qw(en(?!3-ASR)|q)|hermes|llama.?3|m(in)?istral|deepseek|gpt.?oss|glm|olmo|lfm|gemma.?4"
)
"""Templates whose replies must parse back; other families have markup of their own around all text."""
BEGIN = "<s>"
ENDS = ("<|tool_response>", "<|observation|>")
"""Stop tokens that a model's generation_config.json would name."""
SCHEMA = {
    "type": "object",
    "properties": {
        "to": {"type": "string", "description": "A town."},
        "hour": {"type": "integer", "description": "Earliest."},
    },
    "required": ["to"],
}
TOOLS = tuple(
    {"type": "function", "function": {"name": name, "description": "Find it <now>.", "parameters": SCHEMA}}
    for name in ("next_train", "next_bus")
)
CALLS = (
    ToolCall("next_train", {"hour": 14, "to": "Liège"}, "call00001"),
    ToolCall("next_bus", {"to": "Ghent"}, "call00002"),
)
SYSTEM, USER = Message("system", "Be brief."), Message("user", "When can I go?")
ANSWER, RESULT = Message("assistant", "At 14:05."), Message("tool", "14:05")
THOUGHTFUL = replace(ANSWER, reasoning="I will see.")
CALL, TWO_CALLS = Message("assistant", tool_calls=CALLS[:1]), Message("assistant", tool_calls=CALLS)
CHATS = {
    "turns": Chat((USER, ANSWER, USER)),
    "system": Chat((SYSTEM, USER)),
    "options": Chat((USER,), (), {"enable_thinking": False, "reasoning_effort": "low"}),
    "reasoning": Chat((USER, THOUGHTFUL, USER, THOUGHTFUL)),
    "tools": Chat((SYSTEM, USER), TOOLS),
    "call": Chat((USER, CALL, RESULT), TOOLS),
    "two calls": Chat((USER, TWO_CALLS, RESULT, RESULT, ANSWER), TOOLS),
}
REPLIES = {
    "answer": ANSWER,
    "reasoning": THOUGHTFUL,
    "call": CALL,
    "reasoning and call": replace(CALL, reasoning="I will see."),
    "two calls": TWO_CALLS,
}
FAULTS = ("ids differ", "parses to another message", "the stream differs", "continues otherwise")


def vocabulary(template: str, end: str) -> tokenizers.Tokenizer:
    """A tokenizer of bytes with a template's special tokens."""
    alphabet = sorted(tokenizers.pre_tokenizers.ByteLevel.alphabet())
    made = tokenizers.Tokenizer(tokenizers.models.BPE({each: n for n, each in enumerate(alphabet)}, []))
    made.pre_tokenizer = tokenizers.pre_tokenizers.ByteLevel(add_prefix_space=False)
    made.decoder = tokenizers.decoders.ByteLevel()
    made.add_special_tokens(sorted({BEGIN, end, *TOKEN.findall(template)}))
    made.add_tokens(["<think>", "</think>"])
    return made


def peer_tokenizer(template: str) -> Any:
    """A tokenizer of transformers, whose end token is the first special one after an answer."""

    def made(end: str) -> Any:
        return import_module("transformers").PreTrainedTokenizerFast(
            tokenizer_object=vocabulary(template, end), chat_template=template, bos_token=BEGIN, eos_token=end
        )

    messages = [USER.as_dict(), ANSWER.as_dict()]
    text = made("</s>").apply_chat_template(messages, tools=list(TOOLS), tokenize=False)
    ends = TOKEN.findall(text.partition(ANSWER.content)[2])
    return made(next((end for end in ends if END.search(end)), "</s>"))


def own_tokenizer(theirs: Any, description: Any = None) -> Tokenizer:
    """The same tokenizer in tokenmill."""
    template, made = theirs.chat_template, vocabulary(theirs.chat_template, theirs.eos_token)
    config = {"chat_template": template, "bos_token": BEGIN, "eos_token": theirs.eos_token}
    configs = {
        "tokenizer_config.json": {**config, "response_template": description},
        "generation_config.json": {"eos_token_id": [made.token_to_id(end) for end in ENDS]},
    }
    files = {name: json.dumps(value).encode() for name, value in configs.items()}
    return Tokenizer(made.to_str().encode(), files=files)


def peer_ids(theirs: Any, chat: Chat, **changes: bool) -> list[int] | None:
    """Ids by transformers, None if it fails; ``changes`` are forms that a user finds in a model's card."""
    messages = [each.as_dict() for each in linked(chat.messages)]
    for message in messages:
        if reasoning := message.get("reasoning_content"):
            message |= {"thinking": reasoning, "reasoning": reasoning}
        if reasoning and changes.get("parts"):
            parts = {"thinking": message.pop("reasoning_content"), "text": message["content"]}
            message["content"] = [{"type": kind, kind: text} for kind, text in parts.items()]
        for call in message.get("tool_calls", ()) if changes.get("text") else ():
            call["function"]["arguments"] = json.dumps(call["function"]["arguments"], ensure_ascii=False)
    is_prompt = chat.messages[-1].role != "assistant"
    options = {"tools": list(chat.tools) or None, "add_generation_prompt": is_prompt, **chat.options}
    try:
        return list(theirs.apply_chat_template(messages, return_dict=False, **options))
    except Exception:  # a template may raise anything
        return None


def rendering(ours: Tokenizer, theirs: Any, chat: Chat) -> str:
    """Outcome of one conversation."""
    wanted = peer_ids(theirs, chat)
    try:
        ids = list((conversation_ids if chat.messages[-1].role == "assistant" else prompt_ids)(ours, chat))
    except TokenmillError as error:
        return "both refuse" if wanted is None else f"refused: {error.what}"
    if ids == wanted:
        return "equal"
    if ids in (peer_ids(theirs, chat, text=True), peer_ids(theirs, chat, parts=True)):
        return "equal, with arguments as JSON text or reasoning as a part"
    text, their_text = ours.decode(ids), ours.decode(wanted or [])
    for part, name in (("Find it", "tools"), ("Liège", "calls")):
        if part in text and part not in their_text:
            return f"{name} added, which the template leaves out"
    return "ids differ"


def parsing(ours: Tokenizer, answer: Message) -> str:
    """Outcome of one answer."""
    chat = Chat((SYSTEM, USER, answer), TOOLS if answer.tool_calls else ())
    try:
        prompt, ids = last_turn(ours, chat)
    except TokenmillError:
        return "not rendered"
    if answer.tool_calls and not reads_calls(ours):
        return "unknown markup of calls, which the server refuses"
    reply, parser = (
        parse_reply(ours, ids, prompt=prompt, tools=chat.tools),
        reply_parser(ours, prompt, chat.tools),
    )
    for character in ours.decode(ids[:-1]):
        parser.add(character)
    parser.finish()
    if parser.reply != reply:
        return "the stream differs"
    found, wanted = (
        (each.content.strip(), each.reasoning, [(call.name, call.arguments) for call in each.tool_calls])
        for each in (reply.message, answer)
    )
    return "equal" if found == wanted and not reply.problems else "parses to another message"


def continuation(ours: Tokenizer) -> str:
    """Outcome of the ids that follow a sampled call."""
    chat = Chat((USER, CALL), TOOLS)
    try:
        last_id, wanted = last_turn(ours, chat)[1][-1], list(prompt_ids(ours, chat.then(RESULT)))
    except TokenmillError:
        return "not rendered"
    ids = ids_after_turn(ours, chat, [RESULT], last_id)
    text = ours.decode(ids)
    is_right = wanted[-len(ids) :] == ids and RESULT.content in text and "Liège" not in text
    if is_right:
        return "equal"
    return (
        "continues otherwise" if reads_calls(ours) else "wrong, but environments refuse its markup of calls"
    )


def description_of(theirs: Any) -> Mapping[str, Any] | None:
    """TRL's response_template for a tokenizer, if it has one."""
    sys.modules.setdefault("datasets", MagicMock(__spec__=sys.__spec__))  # imported by TRL, and not used here
    try:
        found: Mapping[str, Any] = import_module("trl").add_response_schema(theirs).response_template
    except ValueError:
        return None
    return found


def outcomes(template: str, *, has_trl: bool) -> Iterator[tuple[str, str]]:
    """Each check of a template with its outcome."""
    try:
        theirs = peer_tokenizer(template)
    except Exception:  # a template may raise anything
        yield "template", "transformers does not render it"
        return
    ours = own_tokenizer(theirs)
    yield from ((f"ids: {name}", rendering(ours, theirs, chat)) for name, chat in CHATS.items())
    yield from ((f"parsed: {name}", parsing(ours, answer)) for name, answer in REPLIES.items())
    yield "continued: result", continuation(ours)
    if has_trl and (description := description_of(theirs)):
        ours = own_tokenizer(theirs, description)
        yield from ((f"described: {name}", parsing(ours, answer)) for name, answer in REPLIES.items())


def main() -> int:
    """Compare, print a table and one JSON object."""
    parser = new_parser(__doc__)
    parser.add_argument("paths", nargs="+", type=Path, help="files of Jinja, or folders of them")
    parser.add_argument(
        "--trl", action="store_true", help="also parse by the descriptions of the package trl"
    )
    options = parser.parse_args()
    files = [file for path in options.paths for file in sorted(path.glob("*.jinja")) or [path]]
    for file in files:
        if not file.is_file():
            parser.error(f"{file}: expected a template, or a folder with files that end in .jinja")
    names = {file.read_text(encoding="utf-8"): file.stem for file in files if "_training" not in file.stem}
    table: dict[tuple[str, str], Counter[str]] = defaultdict(Counter)
    for template, name in names.items():
        for check, outcome in outcomes(template, has_trl=options.trl):
            is_other = outcome == FAULTS[1] and check.startswith("parsed") and not FAMILIES.search(name)
            table[
                check.partition(":")[0], "another family's markup stays in the text" if is_other else outcome
            ][name] += 1
    print(f"{len(names)} templates\n\n| check | outcome | cases | templates |\n|---|---|---|---|")
    for (check, outcome), found in sorted(table.items()):
        shown = len(found) if outcome in ("equal", "not rendered") else ", ".join(found)
        print(f"| {check} | {outcome} | {found.total()} | {shown} |")
    faults = {
        fault: sum(found.total() for key, found in table.items() if key[1] == fault) for fault in FAULTS
    }
    rows = [new_row("templates", len(names), "templates", at_least=1)]
    rows += [new_row(fault, count, "cases", at_most=0) for fault, count in faults.items()]
    return report("compare_templates", rows)


if __name__ == "__main__":
    sys.exit(main())
