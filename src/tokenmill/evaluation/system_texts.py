"""Find the system text that a model gets in each task, so that a comparison can report differences.

The *system text* is what the rendered prompt has before the user's message, without the markup of turns. It
may come from the model's fine-tuning, from an option, or from the chat template itself.
"""

import re
from collections.abc import Iterable, Sequence

from tokenmill.errors import FormatError, InputError
from tokenmill.evaluation.backend import ModelBackend, Question
from tokenmill.evaluation.scoring import HeldoutText
from tokenmill.evaluation.tasks.items import Item
from tokenmill.tokens.chat.messages import Chat, Message
from tokenmill.tokens.chat.template import chat_encoder
from tokenmill.tokens.tokenizer import Tokenizer

SYSTEM_ROLES = ("system", "developer")
_OWN_SYSTEM = Message("system", "(the row's system prompt)")
_QUESTION = Message("user", "(the row's question)")
_TAG = re.compile(r"<+[^<>\s]+>+|\[/?[A-Za-z_]+\]")
"""A tag with which a template marks a turn, such as ``<|im_start|>`` or ``[INST]``."""
_ROLE = re.compile(r"^[# ]*(?:system|user|human) *(?::|$)", re.IGNORECASE | re.MULTILINE)


def find_system_texts(backend: ModelBackend, questions: Sequence[Question]) -> dict[str, list[str]]:
    """Return the system texts of each task that gets the chat template. An endpoint's are unknown."""
    if backend.tokenizer is None:
        return {}
    own_chats: set[tuple[str, bool]] = set()
    benchmark_chats: set[tuple[str, bool]] = set()
    for question in questions:
        if isinstance(question, HeldoutText):
            continue
        as_chat = backend.as_chat if isinstance(question, Item) else backend.writing.as_chat
        if question.chat or as_chat:
            has_system = question.chat is not None and question.chat.messages[0].role in SYSTEM_ROLES
            chats = own_chats if backend.is_own(question) else benchmark_chats
            chats.add((question.task, has_system))
    own_backend = backend.for_own_rows or backend
    own_texts = render_system_texts(own_backend.choice_tokenizer, own_chats)
    return render_system_texts(backend.choice_tokenizer, benchmark_chats) | own_texts


def render_system_texts(tokenizer: Tokenizer, chats: Iterable[tuple[str, bool]]) -> dict[str, list[str]]:
    """Return the system texts by task, given each chat's task and whether it has its own system message."""
    texts: dict[str, set[str]] = {}
    for task, has_system in set(chats):
        encoder = chat_encoder(tokenizer)
        probe = Chat((_OWN_SYSTEM, _QUESTION) if has_system else (_QUESTION,))
        try:
            prompt = encoder.plain(encoder.render(probe))
        except (FormatError, InputError):  # a template may accept the real chats, but not the probe
            continue
        head = _TAG.sub("\n", prompt.partition(_QUESTION.content)[0])
        texts.setdefault(task, set()).add(" ".join(_ROLE.sub("", head).split()))
    return {task: sorted(texts[task]) for task in sorted(texts)}
