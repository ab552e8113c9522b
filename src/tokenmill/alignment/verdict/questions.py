"""Recover the user's last message from the token ids of a prompt.

``answers`` needs the message to show sample answers, but training examples keep only token ids. To work with
any chat template, the template is rendered with marker strings as messages. The text between the markers is
the template's own, and is then searched for in the decoded prompt.
"""

import os
from collections.abc import Sequence

from tokenmill.errors import TokenmillError
from tokenmill.tokens.prompts import prompt_ids
from tokenmill.tokens.tokenizer import Tokenizer

_SYSTEM = "markersystemtext"
_USER = "markerusertext"
_ANSWER = "markeranswertext"
_NEXT = "markernexttext"


def find_question(ids: Sequence[int], tokenizer: Tokenizer, system_prompt: str = "") -> str:
    """Return the user's last message in a prompt, or the whole prompt if it does not fit the chat template.

    ``system_prompt`` is the system prompt that the rows share. Some templates put it into the user's turn.
    """
    one_turn = _render(tokenizer, "", _USER)
    three_turns = _render(tokenizer, "", _USER, _ANSWER, _NEXT)
    before_reply = one_turn.partition(_USER)[2]
    # Options such as enable_thinking change only what follows the opening of the assistant's turn.
    before_answer = _between(three_turns, _USER, _ANSWER) or before_reply
    closing = os.path.commonprefix([before_reply, before_answer])  # noqa: RUF071 - texts, not paths
    text = tokenizer.decode(ids)
    # ``closing`` is the template's text after a user message. Cut it off, then find where the message starts:
    # after an earlier answer, after the opening of the prompt, or after an unknown system prompt.
    if closing.strip() and closing.rstrip() in text:
        text = text.rpartition(closing.rstrip())[0]
        after_answer = _between(three_turns, _ANSWER, _NEXT)
        if after_answer.strip() and after_answer in text:
            return text.rpartition(after_answer)[2].strip()
        for rendered in (_render(tokenizer, system_prompt, _USER), one_turn):
            opening = rendered.partition(_USER)[0]
            if opening and text.startswith(opening):
                return text.removeprefix(opening).strip()
        after_system = _between(_render(tokenizer, _SYSTEM, _USER), _SYSTEM, _USER)
        if after_system.strip() and after_system in text:
            return text.partition(after_system)[2].strip()
    return tokenizer.decode(ids, skip_special=True).strip()


def _render(tokenizer: Tokenizer, system: str, *turns: str) -> str:
    """Render a conversation with the chat template, and return it as it looks after decoding.

    Decoding may add spaces. Returns an empty string if the conversation cannot be rendered.
    """
    messages = [{"role": "system", "content": system}] if system else []
    for index, turn in enumerate(turns):
        messages.append({"role": "assistant" if index % 2 else "user", "content": turn})
    try:
        return tokenizer.decode(prompt_ids(tokenizer, messages))
    except TokenmillError:
        return ""


def _between(text: str, first: str, second: str) -> str:
    between, found, _ = text.partition(first)[2].partition(second)
    return between if found else ""
