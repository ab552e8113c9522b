"""Convert sampled answers into the forms that reward functions, checkers and reward models read."""

import json
import re
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from tokenmill.alignment.examples import Answer, Example, read_full_prompt, without_messages
from tokenmill.alignment.reinforcement.episodes import episodes_of, row_of
from tokenmill.alignment.reinforcement.multi_turn.trajectories import Episode
from tokenmill.tokens.chat.formats import reasoning_marks
from tokenmill.tokens.chat.messages import Chat, Message
from tokenmill.tokens.chat.parsing import final_answer, parse_reply
from tokenmill.tokens.prompts import conversation_ids, prompt_ids
from tokenmill.tokens.special import CONFIG_NAME
from tokenmill.tokens.tokenizer import Tokenizer

_RESERVED = re.compile("[\ufdd0-\ufdef]")
"""Unicode noncharacters, which a policy may sample and no message may hold."""
Scores = Sequence[float | None]
"""One score per answer: NaN if it is unknown, and None if the reward does not apply to the prompt."""


class RewardSample(NamedTuple):
    """A sampled answer, decoded and with its row's columns, as the rewards read it."""

    columns: Mapping[str, Any]
    """The columns of the row that the prompt came from."""
    ids: Sequence[int]
    text: str
    is_finished: bool
    content: str | None = None
    """The text of the last turn without reasoning and tool calls, or None if ``text`` is not parsed."""
    episode: Episode | None = None
    """The answer's turns, if it was sampled in an environment."""
    problems: Sequence[str] = ()
    """Names of the problems that the answer has, such as ``unfinished_reasoning``. They are counted."""
    message: Mapping[str, Any] | None = None
    """The parsed answer, if reward functions receive it instead of ``text``."""

    @property
    def final(self) -> str:
        """The answer that follows the reasoning."""
        return final_answer(self.text if self.content is None else self.content)

    @property
    def question(self) -> str:
        """The prompt as plain text, with any system message."""
        prompt = read_full_prompt(self.columns)
        if isinstance(prompt, str):
            return prompt
        return "\n\n".join(f"{message['role']}: {message.get('content') or ''}" for message in prompt)


def samples_of(examples: Sequence[Example], tokenizer: Tokenizer) -> list[RewardSample]:
    """Return a ``RewardSample`` for every answer of the examples."""
    samples = []
    for example in examples:
        row = row_of(example)
        for answer, episode in zip(example.answers, episodes_of(example), strict=True):
            ids = answer.ids
            text = tokenizer.decode(answer.ids, skip_special=True)
            if episode is None:
                reply = parse_reply(tokenizer, ids, prompt=example.prompt)
                is_finished = ids[-1] in tokenizer.special.stop_ids
                content = reply.message.content
                answer_text, message = _keep_reasoning_apart(tokenizer, example.prompt, ids, reply.message)
                samples.append(
                    RewardSample(row, ids, answer_text, is_finished, content, None, reply.problems, message)
                )
            else:
                episode_row = {**without_messages(row), "prompt": episode.prompt}
                content = episode.content
                samples.append(
                    RewardSample(
                        episode_row, ids, text, episode.is_finished, content, episode, episode.problems
                    )
                )
    return samples


def _keep_reasoning_apart(
    tokenizer: Tokenizer, prompt: Sequence[int], ids: Sequence[int], message: Message
) -> tuple[str, dict[str, Any] | None]:
    """Return an answer's text, and its parsed message if reward functions should receive that.

    They receive the message if the tokenizer has a response template, as in TRL, or if special tokens mark
    the reasoning. The text then keeps those tokens, or the reasoning and the answer would run together.
    """
    special = tokenizer.special
    marks = reasoning_marks(special.chat_template)
    # The opening mark may be at the end of the prompt, so decode its last tokens too.
    marked = tokenizer.decode([*prompt[-4:], *ids], skip_special=False)
    plain = tokenizer.decode([*prompt[-4:], *ids], skip_special=True)
    has_lost_marks = any(
        marked.count(mark.strip()) > plain.count(mark.strip()) for mark in (marks.opening, marks.closing)
    )
    if has_lost_marks:
        text = tokenizer.decode([token for token in ids if token not in special.stop_ids])
    else:
        text = tokenizer.decode(ids, skip_special=True)
    if not has_lost_marks and not special.response_template:
        return text, None
    parsed = message.as_dict()
    if message.reasoning and "thinking" in json.loads(special.response_template or "{}").get("fields", ()):
        parsed["thinking"] = parsed.pop("reasoning_content")
    return text, parsed


def list_environment_terms(samples: Sequence[RewardSample]) -> dict[str, Scores]:
    """Return the scores of each reward term that an environment reports, by the term's metric name."""
    terms = [sample.episode.terms if sample.episode else {} for sample in samples]
    names = sorted({name for sample_terms in terms for name in sample_terms})
    return {
        f"reward/environment/{name}": [sample_terms.get(name) for sample_terms in terms] for name in names
    }


def encode_as_published(reader: Tokenizer, sample: RewardSample, *, is_text: bool) -> Example:
    """Encode an answer for a published ``…ForSequenceClassification`` reward model.

    ``reader`` is that model's tokenizer. The answer is scored at its last token that is not padding.
    ``is_text`` says that the policy continued the prompt as plain text, without a chat template.
    """
    prompt = read_full_prompt(sample.columns)
    answer = _RESERVED.sub("", sample.final)
    if is_text or not reader.special.chat_template:
        ids = list(prompt_ids(reader, sample.question + ("" if is_text else "\n\n") + answer))
    else:
        conversation = Chat.read(
            [Message("user", prompt)] if isinstance(prompt, str) else prompt, unused=set()
        )
        ids = list(conversation_ids(reader, conversation.then(Message("assistant", answer))))
    padding = json.loads(reader.companions()[CONFIG_NAME]).get("pad_token")
    padding = padding.get("content") if isinstance(padding, Mapping) else padding
    while len(ids) > 1 and reader.token(ids[-1]) == padding:
        ids.pop()
    return Example(ids, [Answer([reader.end_id])])
