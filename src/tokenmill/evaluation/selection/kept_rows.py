"""Choose among the scored samples of a prompt, and build the row that ``sft`` or ``dpo`` reads.

    best     id, prompt, completion, score
    pairs    id, prompt, chosen, rejected, score_chosen, score_rejected

A row also has ``system`` and ``chat_template_kwargs`` if the samples were generated with them. The input's
other columns are left out, since fine-tuning would read one such as ``input`` or ``label`` as a part of
the example.
"""

from collections.abc import Mapping, Sequence
from typing import Any

from tokenmill.config.user_functions import names_function
from tokenmill.data.document import Document
from tokenmill.data.row_layout import RowLayout
from tokenmill.evaluation.selection.config import SampleSelectionConfig
from tokenmill.inference.batch.samples import SampledAnswer, SampledRow
from tokenmill.tokens.chat.row_formats import Content, PublishedRow, RowError

ANSWER_COLUMNS = {
    "best": ("completion", "score"),
    "pairs": ("chosen", "rejected", "score_chosen", "score_rejected"),
}
"""The columns after ``prompt``, by the option ``select``: the answers, and then their scores."""


def choose_samples(
    row: SampledRow, scores: Sequence[float | None], config: SampleSelectionConfig
) -> list[int]:
    """Return the index of a row's best sample, and for a pair also that of its worst.

    By default the best sample is a finished one, since any other would teach a model to stop early.
    Among equal scores, a finished answer comes first, and then the earlier sample.

    Raises:
        RowError: the prompt is left out.
    """
    scored = {index: score for index, score in enumerate(scores) if score is not None}
    if not scored:
        raise RowError("no_answer", "none of its samples has an answer")
    finished = [index for index in scored if row.answers[index].finish_reason != "length"]
    candidates = [*finished, *(index for index in scored if index not in finished)]
    if not (finished or config.keep_cut_off):
        raise RowError("cut_off", "all its answers were cut off; for longer ones, raise --max-new-tokens")
    best = max(candidates if config.keep_cut_off else finished, key=scored.__getitem__)
    try:
        return _complete_choice(row, scored, best, candidates, config)
    except RowError:
        # Blame the cut if an answer that was cut off would have been kept as the best one.
        best_of_all = max(candidates, key=scored.__getitem__)
        _complete_choice(row, scored, best_of_all, candidates, config)
    raise RowError("cut_off", "its best answer was cut off; for longer ones, raise --max-new-tokens")


def _complete_choice(
    row: SampledRow,
    scored: Mapping[int, float],
    best: int,
    candidates: Sequence[int],
    config: SampleSelectionConfig,
) -> list[int]:
    """Check the sample ``best``, and return it, for a pair together with the worst of the ``candidates``."""
    if config.min_score is not None and scored[best] < config.min_score:
        raise RowError("below_min_score", f"its best score is {scored[best]:g}")
    if config.min_score is None and not names_function(config.judge) and not scored[best]:
        raise RowError("no_right_answer", "none of its samples is right")
    if config.select == "best":
        return [best]
    # A judge that is not deterministic may give two scores to one text, which would make no pair.
    best_reply = _build_reply(row.answers[best])
    worse = [
        index
        for index in candidates
        if scored[index] < scored[best] and _build_reply(row.answers[index]) != best_reply
    ]
    if not worse:
        raise RowError("equal_scores", "no other answer has a lower score than its best one")
    return [best, min(worse, key=scored.__getitem__)]


def build_kept_row(row: SampledRow, scores: Sequence[float | None], chosen: Sequence[int]) -> Document:
    """Return the row for the samples that ``choose_samples`` has returned.

    Its document keeps the id and the URL of the input row, by which ``tokenmill remove`` finds it.
    """
    cells: dict[str, Any] = {"system": row.system} if row.system else {}
    cells["prompt"] = _build_content("user", row.prompt)
    replies = [_build_reply(row.answers[index]) for index in chosen]
    names = ANSWER_COLUMNS["best" if len(chosen) == 1 else "pairs"]
    cells.update(zip(names, [*replies, *(scores[index] for index in chosen)], strict=True))
    if row.chat_template_kwargs:
        cells["chat_template_kwargs"] = dict(row.chat_template_kwargs)

    columns = ("id", *cells)
    places = {"id": "id"}
    if cells["prompt"] == row.prompt:  # the document's text is this cell
        places["prompt"] = "text"
        del cells["prompt"]
    layout = RowLayout(columns=columns, places=tuple(places.items()), is_whole=True)
    source = row.document
    return Document(source.id, row.prompt, source.url, cells, row_layout=layout, source=source.source)


def _build_reply(answer: SampledAnswer) -> Content:
    if answer.reasoning:
        return [{"role": "assistant", "content": answer.text, "reasoning_content": answer.reasoning}]
    return _build_content("assistant", answer.text)


def _build_content(role: str, text: str) -> Content:
    """Return a text as it is, or as one message if fine-tuning would take the text for a conversation.

    >>> _build_content("user", "Hi."), _build_content("user", '[{"role": "user", "content": "Hi."}]')
    ('Hi.', [{'role': 'user', 'content': '[{"role": "user", "content": "Hi."}]'}])
    """
    try:
        is_read_as_text = PublishedRow({"prompt": text}).content("prompt") == text
    except RowError:
        is_read_as_text = False
    return text if is_read_as_text else [{"role": role, "content": text}]
