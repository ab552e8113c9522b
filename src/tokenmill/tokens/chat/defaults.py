"""The default system prompt and chat template options of a model, for conversations that set none.

They usually come from the model's fine-tuning rows, so that it is later prompted as it was trained.
"""

import json
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Any

from tokenmill.tokens.chat.messages import Chat, Message

TOOLS_WARNING = (
    "The model was trained with tools in every prompt. Tools are not added to prompts that lack them, so "
    "the model's tool calls may be wrong or missing. Pass them as `tools` in a server request, in a batch "
    "file, in the rows of an evaluation or training dataset, or to Model.chat."
)
_MAX_SHOWN_CHARACTERS = 200


@dataclass(frozen=True, kw_only=True)
class PromptDefaults:
    """Defaults of a model's conversations, usually those that all rows of its fine-tuning shared."""

    system_prompt: str = ""
    options: Mapping[str, Any] = field(default_factory=dict)
    """Variables of the chat template, such as ``enable_thinking``."""
    expects_tools: bool = False
    """Whether all training rows had tools. Tools are never a default, as only a client can run them."""
    columns: Mapping[str, str] = field(default_factory=dict)
    """Maps a column's standard name to its name in the training rows, as in ``{"prompt": "text"}``."""

    def __bool__(self) -> bool:
        return bool(self.system_prompt or self.options)

    def describe(self) -> str:
        """Return the defaults in words, with a long system prompt shortened.

        The prompt is a JSON string, so that its line breaks show even in a message that is wrapped.

        >>> print(PromptDefaults(system_prompt="Be brief.", options={"think": False}).describe())
        the system prompt "Be brief." and the template options {"think": false}
        """
        text = self.system_prompt
        shown = f"{text[:_MAX_SHOWN_CHARACTERS]} …" if len(text) > _MAX_SHOWN_CHARACTERS else text
        parts = [f"the system prompt {json.dumps(shown, ensure_ascii=False)}"] if text else []
        if self.options:
            parts.append(f"the template options {json.dumps(dict(self.options), ensure_ascii=False)}")
        return " and ".join(parts)

    def apply(self, chat: Chat) -> Chat:
        """Add the defaults to a conversation. Its own system message and options take precedence.

        >>> chat = PromptDefaults(system_prompt="Be brief.").apply(Chat((Message("user", "Hi"),)))
        >>> [message.content for message in chat.messages]
        ['Be brief.', 'Hi']
        """
        messages = chat.messages
        if self.system_prompt and not (messages and messages[0].role in ("system", "developer")):
            messages = (Message("system", self.system_prompt), *messages)
        return replace(chat, messages=messages, options={**self.options, **chat.options})
