"""The system prompt and the template options that a conversation gets where it states none."""

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Any

from tokenmill.tokens.chat.messages import Chat, Message

__all__: list[str] = []


@dataclass(frozen=True, kw_only=True)
class PromptDefaults:
    """Defaults of a model's conversations, usually those that all rows of its fine-tuning shared."""

    system_prompt: str = ""
    options: Mapping[str, Any] = field(default_factory=dict)
    """Variables of the chat template, such as ``enable_thinking``."""

    def __bool__(self) -> bool:
        return bool(self.system_prompt or self.options)

    def apply(self, chat: Chat) -> Chat:
        """Return a conversation with the defaults; its own system message and each of its options win.

        >>> chat = PromptDefaults(system_prompt="Be brief.").apply(Chat((Message("user", "Hi"),)))
        >>> [message.content for message in chat.messages]
        ['Be brief.', 'Hi']
        """
        messages = chat.messages
        if self.system_prompt and not (messages and messages[0].role == "system"):
            messages = (Message("system", self.system_prompt), *messages)
        return replace(chat, messages=messages, options={**self.options, **chat.options})
