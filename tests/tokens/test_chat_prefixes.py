"""One rendering of a conversation gives the same examples as a rendering of each turn."""

import json
import random
from collections.abc import Callable
from typing import Any

import pytest
import tokenizers
from chat_models import TEMPLATES, TOOLS, chat_tokenizer, family

from tokenmill.alignment.preparing.templates import CHATML_TEMPLATE, PLAIN_TEMPLATE
from tokenmill.errors import TokenmillError
from tokenmill.tokens.chat import turns
from tokenmill.tokens.chat.messages import Chat, Message, ToolCall
from tokenmill.tokens.chat.template import ChatEncoder, chat_encoder
from tokenmill.tokens.tokenizer import Tokenizer

PROMPT = "{% if add_generation_prompt %}<|start|>assistant\n{% endif %}"
CHATML = CHATML_TEMPLATE.replace("im_", "")
PHRASES = ("Hi", "4", "\n", " the", "é", "<think>a</think>", "<|end|>", "<|start|>assistant\n", "odd")


def template(head: str = "", body: str = "", ending: str = "") -> str:
    turn = "<|start|>{{ m.role }}\n" + body + "{{ m.content }}<|end|>\n"
    return head + "{% for m in messages %}" + turn + "{% endfor %}" + ending + PROMPT


COUNTER = "{% set ns = namespace(n=0) %}"
LAST_QUESTION = (
    "{% set ns = namespace(open=true, at=messages|length - 1) %}{% for m in messages[::-1] %}"
    "{% set index = (messages|length - 1) - loop.index0 %}{% if ns.open and m.role == 'user' %}"
    "{% set ns.open = false %}{% set ns.at = index %}{% endif %}{% endfor %}"
)
PROMPT_IN_LOOP = template().replace("{% endfor %}{% if ", "{% if loop.last and ") + "{% endfor %}"
COUNT = "{% if 'odd' in m.content %}{% set ns.n = ns.n + 1 %}{% endif %}"
QUESTIONS = "{% set questions = messages|selectattr('role', 'equalto', 'user')|list %}"
UNUSUAL = {
    "skips": template(
        "{% if messages[0].role == 'system' %}{% set messages = messages[1:] %}{% endif %}"
        "{{ messages[1].role if messages|length > 1 }}"
    ),
    "hoists": template("{% for m in messages %}{{ m.content if m.role == 'system' }}{% endfor %}"),
    "hoists by content": template(
        "{% for m in messages %}{% if 'odd' in m.content %}!{% endif %}{% endfor %}"
    ),
    "last question": template(LAST_QUESTION, "{{ m.reasoning_content if loop.index0 > ns.at }}"),
    "last by content": template(body="{{ '!' if loop.last and 'odd' in m.content }}"),
    "next": template(body="{{ '!' if not loop.last and 'odd' in messages[loop.index0 + 1].content }}"),
    "next item": template(body="{{ '!' if loop.nextitem and loop.nextitem.role == 'tool' }}"),
    "previous": template(body="{{ messages[loop.index0 - 1].role }}"),
    "length": template("{{ '!' if messages|length is divisibleby 5 }}"),
    "from the end": template(body="{{ '!' if loop.revindex == 3 }}"),
    "last message": template(ending="{{ '!' if 'odd' in messages[-1].content }}"),
    "state": template(COUNTER, COUNT + "{{ ns.n }}"),
    "state in the ending": template(
        COUNTER, "{% set ns.n = ns.n + 1 %}", "{{ '!' if ns.n == 5 and add_generation_prompt }}"
    ),
    "state under another name": template(
        COUNTER + "{% set other = ns %}", COUNT.replace("set ns", "set other") + "{{ ns.n }}"
    ),
    "iterator as state": template(
        COUNTER, "{{ ns.n|first if ns.n }}{% set ns.n = ['a', 'b']|map('upper') %}"
    ),
    "loop variable in the ending": template(ending="{{ m.role if m and add_generation_prompt }}"),
    "macro that reads the ending": template(
        "{% set x = '' %}{% macro f() %}{{ x }}{% endmacro %}",
        ending="{% set x = 'the the the the the the' %}{{ f() if add_generation_prompt }}",
    ),
    "search that counts": template(
        COUNTER + "{% for m in messages %}{% set ns.n = ns.n + 1 %}{% if ns.n == 7 %}!{% endif %}{% endfor %}"
    ),
    "selection": template(QUESTIONS, "{{ '!' if tools and m == questions[-1] }}"),
    "size of a selection": template(QUESTIONS, "{{ questions|length }}"),
    "prompt with reasoning": template().replace("assistant\n", "assistant\n<think>\n"),
    "state in a macro": template(
        COUNTER + "{% macro f() %}{% set ns.n = ns.n + 1 %}{{ ns.n }}{% endmacro %}",
        "{{ f() if 'odd' in m.content }}",
    ),
    "iterator": template("{% set words = ['a', 'b']|map('upper') %}", "{{ words|first }}"),
    "prompt in the head": template("{{ '!' if add_generation_prompt }}"),
    "prompt in the loop": PROMPT_IN_LOOP,
    "prompt with a default": (
        "{% if not add_generation_prompt is defined %}{% set add_generation_prompt = false %}{% endif %}"
        + template()
    ),
    "prompt by content": PROMPT_IN_LOOP.replace("assistant\n", "assistant\n{{ '!' if 'odd' in m.content }}"),
    "token in two pieces": template("<|", ending="|>").replace("<|start|>{{", "start|>{{"),
}
SOURCES = {**TEMPLATES, "built-in plain": PLAIN_TEMPLATE, "chatml": CHATML, **UNUSUAL}


def draw_chat(rng: random.Random) -> Chat:
    def text() -> str:
        return "".join(rng.choices(PHRASES, k=rng.randint(1, 2)))

    has_tools = rng.random() < 0.3
    messages = [Message("system", text())] if rng.random() < 0.3 else []
    for _ in range(rng.randint(1, 4)):
        if rng.random() < 0.1:
            messages.append(Message(rng.choice(["system", "developer"]), text()))
        messages.append(Message("user", text()))
        if has_tools and rng.random() < 0.6:
            call = ToolCall("twice", {"a": text()})
            messages += [Message("assistant", tool_calls=(call,)), Message("tool", text())]
        messages.append(Message("assistant", text(), reasoning=text() if rng.random() < 0.2 else ""))
    return Chat(tuple(messages), tuple(TOOLS[:1]) if has_tools else ())


def learn(tokenizer: Tokenizer, chat: Chat) -> Any:
    places = [index for index, message in enumerate(chat.messages) if message.role == "assistant"]
    try:
        return turns.learned_sequences(tokenizer, chat, places)
    except TokenmillError as error:
        return str(error)


@pytest.mark.parametrize("name", SOURCES)
def test_examples_equal_those_from_rendering_each_turn(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    tokenizer = family(name) if name in TEMPLATES else chat_tokenizer(SOURCES[name])
    rng = random.Random(0)
    chats = [draw_chat(rng) for _ in range(15)]
    examples = [learn(tokenizer, chat) for chat in chats]
    assert any(isinstance(example, list) for example in examples)
    monkeypatch.setattr(ChatEncoder, "render_prefixes", lambda *_: None)
    monkeypatch.setattr(ChatEncoder, "fast_ids", ChatEncoder.ids)
    assert examples == [learn(tokenizer, chat) for chat in chats]


def test_merged_instructions_do_not_shift_the_answers() -> None:
    exchange = ("user", "assistant")
    roles = ("developer", *exchange, *exchange, "system", "system", "system", *exchange)
    [(_, mask)] = learn(chat_tokenizer(CHATML), Chat(tuple(Message(role, "Hi") for role in roles)))
    assert "".join(map(str, mask)).count("01") == 3


@pytest.mark.parametrize(
    "name",
    [
        "prompt in the loop",
        "prompt with a default",
        "prompt with reasoning",
        "state",
        "search that counts",
        "selection",
    ],
)
def test_known_forms_need_no_rendering_for_each_turn(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    chat = Chat((Message("user", "Hi"), Message("assistant", "4")) * 3)
    monkeypatch.delattr(turns, "last_turn")
    [(_, mask)] = learn(chat_tokenizer(SOURCES[name]), chat)
    assert "".join(map(str, mask)).count("01") == 3


@pytest.mark.parametrize("name", ["chatml", "built-in plain", "last question"])
def test_agent_trace_with_reasoning_needs_no_rendering_for_each_turn(
    name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    calls = () if name == "last question" else (ToolCall("twice", {"a": 2}),)
    step = (Message("assistant", "\nWait.", reasoning="Hm.", tool_calls=calls), Message("tool", "4"))
    chat = Chat((Message("user", "Hi"), *step * 20))
    monkeypatch.delattr(turns, "last_turn")
    [(_, mask)] = learn(chat_tokenizer(SOURCES[name]), chat)
    assert "".join(map(str, mask)).count("01") == 20


def with_first_space_mark(made: Any) -> None:
    made.pre_tokenizer = tokenizers.pre_tokenizers.Metaspace(replacement="t", prepend_scheme="first")


def with_stripping_token(made: Any) -> None:
    made.add_special_tokens([tokenizers.AddedToken("<|end|>", lstrip=True, rstrip=True, special=True)])


@pytest.mark.parametrize("change", [with_first_space_mark, with_stripping_token])
def test_fast_ids_are_right_if_a_special_token_affects_its_neighbours(change: Callable[[Any], None]) -> None:
    made = family("plain").backend()
    change(made)
    config = {"eos_token": "<|end|>", "chat_template": template()}
    tokenizer = Tokenizer(
        made.to_str().encode(), files={"tokenizer_config.json": json.dumps(config).encode()}
    )
    encoder = chat_encoder(tokenizer)
    text = encoder.render(Chat((Message("user", "Hi "),)))
    assert encoder.fast_ids(text) == made.encode(encoder.plain(text), add_special_tokens=False).ids
