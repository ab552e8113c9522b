"""Tool calls and reasoning in the replies of the chat API.

``completions`` uses this module for each chat request. ``plan_reply`` builds the grammar that forces a valid
tool call where the request needs one, and chooses the parser. ``ReplyStream`` parses the generated text into
content, reasoning and tool calls.
"""

import functools
import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

from tokenmill.errors import InputError
from tokenmill.inference.api.bodies import ChatRequest
from tokenmill.inference.api.grammars import OutputConstraint, lark_json, lark_text
from tokenmill.tokens.chat.calls import Tools
from tokenmill.tokens.chat.dialect import PROBE_CALLS
from tokenmill.tokens.chat.formats import CALL_REGIONS, ReplyFormat
from tokenmill.tokens.chat.messages import Chat, Message
from tokenmill.tokens.chat.openai_form import check_calls_are_read, openai_message
from tokenmill.tokens.chat.parsing import ReplyParser, probe_text, prompt_end, reads_calls, reply_format
from tokenmill.tokens.chat.template import chat_encoder
from tokenmill.tokens.tokenizer import Tokenizer


@dataclass(frozen=True)
class _Markup:
    """The fixed text that a model writes around tool calls whose arguments are JSON.

    The order is: before NAME middle ARGUMENTS [between NAME middle ARGUMENTS …] after.
    """

    before: str
    middle: str
    after: str
    between: str | None
    """The text between two calls. None if a message can have only one call."""


_HERMES = _Markup(
    '<tool_call>\n{"name": "',
    '", "arguments": ',
    "}\n</tool_call>",
    '}\n</tool_call>\n<tool_call>\n{"name": "',
)
"""The markup that is forced on models whose own tool calls cannot be constrained as JSON."""


@dataclass(frozen=True, kw_only=True)
class ReplyPlan:
    """The output constraint and the parser for the replies to one chat request."""

    rule: OutputConstraint | None
    new_parser: Callable[[], ReplyParser]
    max_calls: int | None


class ReplyStream:
    """The incremental parser of one choice of a chat completion.

    ``name`` makes the ids of the choice's tool calls unique.
    """

    def __init__(self, plan: ReplyPlan, name: str) -> None:
        self._parser = plan.new_parser()
        self._max_calls = plan.max_calls
        self._name = name

    def add(self, text: str, *, is_last: bool) -> dict[str, Any]:
        """Parse more generated text and return the delta. Tool calls come whole, in the last delta."""
        parsed = [self._parser.add(text)]
        if is_last:
            parsed.append(self._parser.finish())
        message = Message(
            "assistant",
            "".join(part.content for part in parsed),
            reasoning="".join(part.reasoning for part in parsed),
            tool_calls=self._message.tool_calls if is_last else (),
        )
        delta = openai_message(message, self._name)
        for index, call in enumerate(delta.get("tool_calls", ())):
            call["index"] = index
        # Drop the empty fields, unless the delta has only one field.
        return {key: value for key, value in delta.items() if value or len(delta) == 1}

    @property
    def message(self) -> dict[str, Any]:
        """The complete assistant message, once the last text has been added."""
        return {"role": "assistant", **openai_message(self._message, self._name)}

    @property
    def problems(self) -> tuple[str, ...]:
        """The problems that the parser found in the reply, as ``Reply.problems`` names them."""
        return self._parser.reply.problems

    @property
    def _message(self) -> Message:
        message = self._parser.reply.message
        return replace(message, tool_calls=message.tool_calls[: self._max_calls])


def plan_reply(tokenizer: Tokenizer, request: ChatRequest, chat: Chat, prompt: Sequence[int]) -> ReplyPlan:
    """Choose the output constraint and the parser for a chat request.

    ``chat`` is the request's conversation, and ``prompt`` holds its token ids.

    Raises:
        InputError: the tool choice or the constraint is invalid, or the model's calls cannot be parsed.
    """
    tools = request.callable_tools(chat)
    rule = request.rule()
    form = reply_format(tokenizer, has_tools=bool(tools))
    is_single_call = request.parallel_tool_calls is False or isinstance(request.tool_choice, dict)
    max_calls = 1 if is_single_call else None
    # A grammar for tool calls is needed if a call is required, or if the answer is constrained and may be a
    # call instead.
    if tools and (request.forces_call or rule):
        markup = _infer_markup(tokenizer)
        if markup is None:
            # Force the Hermes format, and parse that format in place of the model's own calls.
            markup = _HERMES
            other_regions = tuple(region for region in form.regions if region.field != "calls")
            form = replace(form, regions=other_regions + CALL_REGIONS["hermes"])
        if is_single_call:
            markup = replace(markup, between=None)
        answer_rule = None if request.forces_call else rule
        rule = _call_rule(markup, tools, answer_rule, chat_encoder(tokenizer).added)
    elif tools:
        check_calls_are_read(tokenizer)
    prompt_tail = prompt_end(tokenizer, prompt)
    # A constrained reply has no markers other than those of tool calls. But if the prompt ends inside the
    # reasoning, the constraint starts only after the reasoning has ended.
    if rule and not ReplyParser(form, prompt_tail).is_reasoning:
        call_regions = tuple(region for region in form.regions if tools and region.field == "calls")
        form = ReplyFormat(call_regions, lambda _: "", ends=form.ends)
    elif rule:
        form = replace(form, outside="content")
        rule = replace(rule, reasoning=functools.partial(ReplyParser, form, prompt_tail))
    return ReplyPlan(
        rule=rule, new_parser=functools.partial(ReplyParser, form, prompt_tail, tools), max_calls=max_calls
    )


def _infer_markup(tokenizer: Tokenizer) -> _Markup | None:
    """Infer the markup of tool calls by rendering sample calls with the model's chat template.

    Returns None if the arguments are not JSON, or if tokenmill cannot parse the model's calls.
    """
    # Each pattern matches a sample call from its name to its JSON arguments, and captures the text between.
    first_call, second_call = (
        rf'{call.name}(.*?)\{{\s*"key":\s*"{call.arguments["key"]}"\s*\}}' for call in PROBE_CALLS
    )
    single = re.fullmatch(f"(.*?){first_call}(.*)", probe_text(tokenizer, 1), re.DOTALL)
    if single is None or single[0].count(PROBE_CALLS[0].name) > 1 or not reads_calls(tokenizer):
        return None
    pair = re.search(f"{first_call}(.*?){second_call}", probe_text(tokenizer, 2), re.DOTALL)
    return _Markup(before=single[1], middle=single[2], after=single[3], between=pair[2] if pair else None)


def _call_rule(
    markup: _Markup, tools: Tools, answer: OutputConstraint | None, added: Mapping[str, int]
) -> OutputConstraint:
    """Build a grammar that matches calls of the tools or, if given, the constrained ``answer``.

    ``added`` maps the tokenizer's added tokens to their ids.
    """
    if answer is not None and answer.kind != "json_schema":
        raise InputError(
            "this output constraint cannot be combined with tools",
            where="tools",
            expected="a JSON schema",
            got=answer.kind,
            fix='send "tool_choice": "none"',
        )
    further_calls = "" if markup.between is None else f"({lark_text(markup.between, added)} call)*"
    calls = f"{lark_text(markup.before, added)} call {further_calls} {lark_text(markup.after, added)}"
    lines = (
        [f"start: {calls} | answer", f"answer: {lark_json(answer.value)}"] if answer else [f"start: {calls}"]
    )
    choices = []
    for number, function in enumerate(tool["function"] for tool in tools):
        choices.append(f"{lark_text(function['name'] + markup.middle, added)} arguments_{number}")
        schema = function.get("parameters") or {"additionalProperties": False}
        lines.append(f"arguments_{number}: {lark_json({**schema, 'type': 'object'})}")
    return OutputConstraint(kind="tools", value="\n".join([*lines, f"call: {' | '.join(choices)}"]))
