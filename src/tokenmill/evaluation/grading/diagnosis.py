"""Count generated answers that were truncated or not parsed, and warn about the likely cause.

    responses ──answer_fields──▶ records ──diagnose──▶ a task's results ──▶ counts_of, warnings_of

A cause gets a warning if it affects at least ``MIN_WARNING_SHARE`` of a task's answers. Problems with a full
score do not count towards that share.
"""

import re
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

from tokenmill.errors import InputError
from tokenmill.evaluation.classification import are_labels
from tokenmill.evaluation.grading.answers import JUDGES, PYTHON, TIMEOUT
from tokenmill.evaluation.grading.replies import ModelResponse, has_reasoning
from tokenmill.evaluation.limits import MAX_REFUSED_SHARE
from tokenmill.evaluation.metrics import Record
from tokenmill.evaluation.tasks.items import REPLY, Problem
from tokenmill.inference.endpoint.faults import check_refused_share
from tokenmill.inference.endpoint.fields import describe_adaptations
from tokenmill.inference.endpoint.texts import REFUSED
from tokenmill.tokens.chat.parsing import final_answer

MIN_WARNING_SHARE = 0.1
_STRICT = "exact_match_strict"
_BY_VALUE = "pass_at_1"
_WORD_F1 = "word_f1"
"""A score that only the judge ``reply`` gives. That judge compares the whole reply with the right answer."""
_NUMBER = re.compile(r"-?[0-9.,]+")
_ASSISTANT = re.compile(r"\s*(?:Sure|Certainly|Of course|Here(?:'s| is))\b")
"""Typical first words of a chat model's reply."""
_TURN = re.compile(
    r"<\|(?:im_start|start_header_id|user|assistant)\|>|<start_of_turn>|\[/?INST\]|<｜(?:User|Assistant)｜>"
    r"|^(?:user|assistant)$|^(?:User|Human|Assistant):",
    re.MULTILINE,
)
"""The start of another chat turn inside a reply, which is a sign of a base model."""
_ECHO_CHARS = 40
"""A reply that starts with this many characters of the prompt counts as repeating the question."""
_CAUSES = {
    "length": "were truncated at the token limit. Raise writing.max_new_tokens",
    "no label": (
        "are none of the labels. For a model that has not learned them, name the labels in the prompt, or "
        "pick the most likely one with conversations.choose_labels=true"
    ),
    "spelling": (
        "differ from the right answer only in case, punctuation or articles. To accept them, use "
        "conversations.judge=text"
    ),
    "too long": "were truncated, and most are longer than every right answer. Ask for the answer alone",
    "reasoning": (
        "were truncated within their reasoning. Raise writing.max_new_tokens, sample with "
        "writing.sampling.temperature=0.6 if the reasoning repeats itself, or turn it off with "
        "writing.chat_template_kwargs={enable_thinking: false}"
    ),
    "context": (
        "were truncated because the context is full. Raise engine.seq_len if the model allows it, or use "
        "fewer few-shot examples"
    ),
    "unparsed": (
        "could not be parsed: they are empty, or not in the format that the task expects. Read them with "
        "`tokenmill inspect` and the run's folder, and show the format in the prompt or in few-shot examples"
    ),
    "no template": (
        "are those of a chat model, but its chat template was not applied. Set as_chat=true, or "
        "endpoint.api=chat for a served model"
    ),
    "template": (
        "repeat the question or begin another turn, as a base model does within a chat template. Set "
        "as_chat=false, or endpoint.api=completions for a served model"
    ),
}
"""The warning for each cause. It follows the words "N of M answers"."""
_MismatchFinder = Callable[[str, str, Sequence[str]], str]


def answer_fields(problem: Problem, response: ModelResponse, unparsed: Sequence[bool]) -> Record:
    """Return the fields of a problem's record that ``diagnose`` reads.

    ``unparsed`` has one flag per sample.
    """
    reasons = list(response.finish_reasons or ["stop"] * len(response.texts))
    return {
        **({"refusal": response.refusal} if response.refusal else {}),
        **({"adapted_fields": dict(response.adapted_fields)} if response.adapted_fields else {}),
        "as_chat": response.is_chat,
        "finish_reasons": reasons,
        "unparsed": [
            is_unparsed and reason != REFUSED for is_unparsed, reason in zip(unparsed, reasons, strict=True)
        ],
        "template_mismatch": [_is_mismatch(problem, response, text) for text in response.texts],
    }


def _is_mismatch(problem: Problem, response: ModelResponse, text: str) -> bool:
    """Return whether a reply suggests that the chat template was used wrongly.

    That is a base model's reply to a chat message, or a chat model's reply to a plain prompt.
    """
    if response.is_chat:
        answer = final_answer(text)
        prompt_start = (problem.prefix + problem.query).strip()[:_ECHO_CHARS]
        repeats_prompt = len(prompt_start) == _ECHO_CHARS and answer.lstrip().startswith(prompt_start)
        is_echo = repeats_prompt and problem.judge != PYTHON  # code may rightly repeat the prompt's signature
        return is_echo or bool(_TURN.search(answer))
    if response.has_template is False:
        return False
    is_fenced = problem.judge == PYTHON and "```" in text
    # A chat model may end its turn at once when it gets a plain prompt.
    is_silent = bool(response.has_template) and not text and not response.num_tokens
    return is_fenced or is_silent or has_reasoning(text) or bool(_ASSISTANT.match(text))


def diagnose(records: Sequence[Record], entry: Mapping[str, Any]) -> dict[str, Any]:
    """Return the counts and warnings to add to a task's ``entry`` in the results.

    Records that lack the needed fields give no counts.

    A chat model does not copy the ``#### 72`` format of few-shot examples. If the primary metric needs that
    format, it is replaced with ``pass_at_1``, which compares values.
    """
    isolations = sorted({name for record in records for name in record.get("isolation", ())})
    if not all("finish_reasons" in record for record in records):
        return {"isolation": isolations, "warnings": []} if isolations else {}

    fields: dict[str, Any] = {}
    metric = entry.get("metric", _BY_VALUE)
    needs_strict_format = metric == _STRICT and _BY_VALUE in entry["metrics"]
    if needs_strict_format and all(record["as_chat"] for record in records):
        metric = _BY_VALUE
        fields["metric"] = metric
        needs_strict_format = False

    # Count the answers.
    finish_reasons = [reason for record in records for reason in record["finish_reasons"]]
    fields["num_answers"] = len(finish_reasons)
    fields["num_truncated_answers"] = sum(reason not in ("stop", REFUSED) for reason in finish_reasons)
    if any("refusal" in record for record in records):
        fields["num_refused_answers"] = finish_reasons.count(REFUSED)
    fields["num_unparsed_answers"] = sum(sum(record["unparsed"]) for record in records)

    # Collect the warnings.
    warnings = [
        *_cause_warnings(records, metric, len(finish_reasons)),
        *_missing_answer_warnings(records, len(finish_reasons)),
    ]
    adapted = {name: new for record in records for name, new in record.get("adapted_fields", {}).items()}
    if adapted:
        fields["adapted_fields"] = adapted
        warnings.append(describe_adaptations(adapted))
    if needs_strict_format:
        warnings += _format_warnings(entry["metrics"])
    if isolations:
        fields["isolation"] = isolations
    fields["warnings"] = warnings
    return fields


def _cause_warnings(records: Sequence[Record], metric: str, num_answers: int) -> list[str]:
    """Return a warning for each frequent cause of lost points, the most frequent cause first.

    A warning counts every answer with its problem, even a right one, so that it agrees with ``counts_of``.
    """
    counts = Counter[str]()
    causes = Counter[str]()
    find_mismatch = _build_mismatch_finder(records)
    for record in records:
        for problems in _list_problems(record, find_mismatch):
            counts.update(problems)
            if record["scores"].get(metric) != 1:
                causes.update(problems[:1])
    # Truncated answers get one warning, with the advice that fits most of them.
    kept, dropped = (
        ("too long", "length") if causes["too long"] > causes["length"] else ("length", "too long")
    )
    causes[kept] += causes.pop(dropped, 0)
    counts["too long"] = counts["length"]
    return [
        f"{counts[cause]} of {num_answers} answers {_CAUSES[cause]}"
        for cause, count in causes.most_common()
        if cause != REFUSED and count >= MIN_WARNING_SHARE * num_answers
    ]


def _missing_answer_warnings(records: Sequence[Record], num_answers: int) -> Iterator[str]:
    """Yield a warning about prompts that an endpoint refused, and one about missing stored answers."""
    refused = [record for record in records if "refusal" in record]
    if refused:
        yield (
            f"the endpoint refused {len(refused)} of {len(records)} prompts, which count as empty answers; "
            f"the first is {refused[0]['id']}: {refused[0]['refusal']}"
        )
    unanswered = [record for record in records if record.get("num_missing")]
    if unanswered:
        num_missing = sum(record["num_missing"] for record in unanswered)
        yield (
            f"{num_missing} of {num_answers} stored answers are empty or missing, and are scored as empty "
            f"texts; the first is that of {unanswered[0]['id']}"
        )


def check_refusals(refused: Sequence[Record], num_problems: int, max_share: float | None) -> None:
    """Raise ``InputError`` if the endpoint refused more than ``max_share`` of all problems."""
    if refused:
        first = refused[0]
        check_refused_share(
            len(refused),
            num_problems,
            MAX_REFUSED_SHARE if max_share is None else max_share,
            where=f"{first['task']}/{first['id']}, the first of {len(refused):,} so far",
            got=first["refusal"],
            way_out="count refused prompts as empty answers: "
            "--max-refused-share 1, or in a job's config writing.max_refused_share=1",
        )


def _build_mismatch_finder(records: Sequence[Record]) -> _MismatchFinder:
    """Return a function that says why a reply cannot be right in a task, however many tokens it gets.

    The function takes the reply, its finish reason and the right answers, and returns a key of ``_CAUSES`` or
    "". It finds a cause only if the task compares whole replies.
    """
    if not all(_WORD_F1 in record["scores"] for record in records):
        return lambda reply, reason, accepted: ""
    answers = [answer.strip() for record in records for answer in record["answers"]]
    max_length = max(map(len, answers), default=0)
    # The results of sums repeat as labels do, but another number is just a wrong answer.
    has_labels = are_labels(answers) and not all(map(_NUMBER.fullmatch, answers))
    labels = set(answers) if has_labels else set()

    def find_mismatch(reply: str, reason: str, accepted: Sequence[str]) -> str:
        if reply and JUDGES["text"](reply, accepted).right and not JUDGES[REPLY](reply, accepted).right:
            return "spelling"
        is_cut_label = reason != "stop" and any(label.startswith(reply) for label in labels)
        if labels and reply and reply not in labels and not is_cut_label:
            return "no label"
        return "too long" if reason == "length" and len(reply) > max_length else ""

    return find_mismatch


def _list_problems(record: Record, find_mismatch: _MismatchFinder) -> Iterator[list[str]]:
    """Yield the problems of each sample of a record, with the most likely cause of lost points first."""
    keys = ("written", "finish_reasons", "unparsed", "template_mismatch")
    for text, reason, is_unparsed, is_mismatch in zip(*(record[key] for key in keys), strict=True):
        problems = []
        if is_mismatch:
            problems.append("template" if record["as_chat"] else "no template")
        if mismatch := find_mismatch(final_answer(text).strip(), reason, record.get("answers", ())):
            problems.append(mismatch)
        if reason == "length" and record["as_chat"] and not final_answer(text).strip():
            problems.append("reasoning")
        elif reason != "stop":
            problems.append(reason)
        if is_unparsed:
            problems.append("unparsed")
        yield problems


def _format_warnings(metrics: Mapping[str, Any]) -> Iterator[str]:
    """Yield a warning if many answers have the right value but miss the strict ``#### 72`` format."""
    missed = metrics[_BY_VALUE]["value"] - metrics[_STRICT]["value"]
    if missed >= MIN_WARNING_SHARE:
        yield (
            f"{missed:.0%} of the answers have the right value but not the form '#### 72' that {_STRICT} "
            f"needs. Read {_BY_VALUE}, add few-shot examples, or set as_chat=true for a chat model"
        )


def counts_of(results: Mapping[str, Any], benchmark: str) -> str:
    """Describe how many answers of a task or group were truncated, unparsed or refused.

    Returns an empty string if there are none.

    >>> task = {"num_answers": 200, "num_truncated_answers": 12, "num_unparsed_answers": 3}
    >>> counts_of({"tasks": {"gsm8k": task}, "groups": {}}, "gsm8k")
    '12 truncated, 3 unparsed of 200'
    """
    entries = list(_tasks_of(results, benchmark))
    counts = [
        f"{count} {name}"
        for name in ("truncated", "unparsed", "refused")
        if (count := sum(entry.get(f"num_{name}_answers", 0) for entry in entries))
    ]
    total = sum(entry.get("num_answers", 0) for entry in entries)
    return f"{', '.join(counts)} of {total}" if counts else ""


def _tasks_of(results: Mapping[str, Any], name: str) -> Iterator[Mapping[str, Any]]:
    if name in results["tasks"]:
        yield results["tasks"][name]
    elif name in results["groups"]:
        for member in results["groups"][name]["members"]:
            yield from _tasks_of(results, member)


def warnings_of(results: Mapping[str, Any]) -> list[str]:
    """Return the warnings of all tasks, each prefixed with the name of its task."""
    return [f"{name}: {text}" for name, task in results["tasks"].items() for text in task.get("warnings", ())]


def check_timeouts(records: Sequence[Record], max_share: float) -> None:
    """Raise ``InputError`` if so many comparisons ran out of time that the score may be too low."""
    remarks = [remark for record in records for remark in record.get("remarks", ())]
    num_timeouts = remarks.count(TIMEOUT)
    if num_timeouts > max(1, max_share * len(remarks)):
        raise InputError(
            "too many answers could not be compared with the correct answer in time",
            where=f"the details whose remarks are {TIMEOUT}",
            expected=f"at most {max_share:.3g} of {len(remarks):,} answers",
            got=f"{num_timeouts:,}",
            fix="count these answers as wrong: --set jobs.JOB.tolerance.broken_share=1",
        )
