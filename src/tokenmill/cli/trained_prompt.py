"""The system prompt and the template options of a fine-tuning, as defaults of the commands that chat."""

import json
import sys
import textwrap
from collections.abc import Mapping
from typing import Any

from tokenmill.cli.command import Output
from tokenmill.tokens.chat.messages import template_options

__all__: list[str] = []

_MAX_SHOWN_CHARACTERS = 200


def choose_system_prompt(given: str | None, tuning: Mapping[str, Any], output: Output) -> str:
    """Return the value of ``--system``; without one, return the training's and say so."""
    if given is not None:
        return given
    trained: str = tuning.get("system_prompt", "")
    if trained and not output.quiet:
        shown = textwrap.shorten(trained, _MAX_SHOWN_CHARACTERS, placeholder=" …")
        print(f'system prompt of the training (--system "" for none): {shown}', file=sys.stderr)
    return trained


def choose_template_options(given: str, tuning: Mapping[str, Any], output: Output) -> Mapping[str, Any]:
    """Return the value of ``--chat-template-kwargs``; without one, return the training's and say so."""
    if given:
        return template_options(given)
    trained = template_options(tuning.get("chat_template_kwargs"))
    if trained and not output.quiet:
        shown = json.dumps(trained, ensure_ascii=False)
        print(
            f"template options of the training (--chat-template-kwargs '{{}}' for none): {shown}",
            file=sys.stderr,
        )
    return trained
