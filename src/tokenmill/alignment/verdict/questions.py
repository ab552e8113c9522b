"""The user's last message in a prompt, which examples keep only as token ids.

The chat template is rendered with markers as messages. The texts between the markers are then searched in the
prompt, so no template is known by name.
"""

import os
from collections.abc import Sequence

from tokenmill.errors import TokenmillError
from tokenmill.tokens.prompts import prompt_ids
from tokenmill.tokens.tokenizer import Tokenizer

__all__: list[str] = []

_SYSTEM, _USER, _ANSWER, _NEXT = (f"marker{name}text" for name in ("system", "user", "answer", "next"))


def find_question(ids: Sequence[int], tokenizer: Tokenizer, system_prompt: str = "") -> str:
    """Return the last message of the user; the whole prompt if it is not in the chat template's form.

    ``system_prompt`` is the one that the rows share, which some templates put into the user's turn.
    """
    single = _render(tokenizer, "", _USER)
    several = _render(tokenizer, "", _USER, _ANSWER, _NEXT)
    before_reply = single.partition(_USER)[2]
    # Options such as enable_thinking change only what follows the opening of the assistant's turn.
    before_answer = _between(several, _USER, _ANSWER) or before_reply
    closing = os.path.commonprefix([before_reply, before_answer])  # noqa: RUF071 - texts, not paths
    text = tokenizer.decode(ids)
    if closing.strip() and closing.rstrip() in text:
        text = text.rpartition(closing.rstrip())[0]
        after_answer = _between(several, _ANSWER, _NEXT)
        if after_answer.strip() and after_answer in text:
            return text.rpartition(after_answer)[2].strip()
        for first in (_render(tokenizer, system_prompt, _USER), single):
            opening = first.partition(_USER)[0]
            if opening and text.startswith(opening):
                return text.removeprefix(opening).strip()
        after_system = _between(_render(tokenizer, _SYSTEM, _USER), _SYSTEM, _USER)
        if after_system.strip() and after_system in text:
            return text.partition(after_system)[2].strip()
    return tokenizer.decode(ids, skip_special=True).strip()


def _render(tokenizer: Tokenizer, system: str, *turns: str) -> str:
    """Return a prompt as it is decoded, which may add spaces; empty if there is no template for it."""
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
