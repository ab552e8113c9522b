"""Score answers with lm-eval's own filters, metrics and aggregations.

The answers already exist, so lm-eval's evaluator runs with a stand-in model that replays them. ``grading``
calls this module once for each sample.
"""

import random
import sys
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from tokenmill.evaluation.grading.sandbox import SandboxConfig
from tokenmill.evaluation.harness.catalog import lm_eval
from tokenmill.evaluation.harness.execution import confine, sandboxed_code_eval
from tokenmill.evaluation.harness.folder import (
    GENERATE,
    LOGLIKELIHOOD,
    ROLLING,
    HarnessItem,
    conversation_text,
)
from tokenmill.evaluation.harness.stored import restore_task


@dataclass(frozen=True, kw_only=True)
class Verdicts:
    """lm-eval's scores for one answer to each item of a task. Metric keys are ``METRIC,FILTER``."""

    task: Any
    """lm-eval's task object."""
    totals: Mapping[str, Any]
    """The aggregate of each metric over all items."""
    values: Sequence[Mapping[str, Any]]
    """For each item, the value of each metric. A value need not be a number."""
    filtered: Sequence[Mapping[str, Any]]
    """For each item, the text that each filter extracted from the answer to the first request."""
    targets: Sequence[Any]
    """For each item, lm-eval's reference answer."""


def bare_model(answer: Callable[[Sequence[Any]], list[Any]]) -> Any:
    """Return an lm-eval model that passes all requests to ``answer``, and keeps chats as messages."""
    members: dict[str, Any] = dict.fromkeys((LOGLIKELIHOOD, ROLLING, GENERATE), staticmethod(answer))
    members |= {"apply_chat_template": staticmethod(conversation_text), "tokenizer_name": ""}
    return type("BareModel", (lm_eval("api.model").LM,), members)()


def score_answers(
    stored: Mapping[str, Any],
    rows: Sequence[Any],
    items: Sequence[HarnessItem],
    answers: Sequence[Sequence[Sequence[Any]]],
    sandbox: SandboxConfig,
) -> Verdicts:
    """Have lm-eval score a stored task. ``answers`` is indexed by item, request and repeat.

    Raises:
        ConfigError: the task runs programs, and they are not allowed.
    """
    # restore_task puts each request object into its instance's args, so the model finds answers by identity.
    answers_by_request = {
        id(request): iter(repeats)
        for item, item_answers in zip(items, answers, strict=True)
        for request, repeats in zip(item.requests, item_answers, strict=True)
    }
    model = bare_model(
        lambda instances: [next(answers_by_request[id(instance.args[1])]) for instance in instances]
    )
    with sandboxed_code_eval(sandbox):
        task = restore_task(stored, rows, items)
        confine(task, sandbox)
        _seed()
        results = lm_eval("evaluator").evaluate(
            lm=model,
            task_dict={"tasks": {task.task_name: task}},
            bootstrap_iters=0,
            confirm_run_unsafe_code=True,
        )
    # lm-eval reports one sample for each item and filter. Regroup the samples by item.
    values: list[dict[str, Any]] = [{} for _ in items]
    filtered: list[dict[str, Any]] = [{} for _ in items]
    targets: list[Any] = [None] * len(items)
    for sample in results["samples"][task.task_name]:
        number = sample["doc_id"]
        filter_name = sample["filter"]
        values[number] |= {f"{metric},{filter_name}": sample[metric] for metric in sample["metrics"]}
        filtered[number][filter_name] = sample["filtered_resps"][0]
        targets[number] = sample["target"]
    totals = {key: value for key, value in results["results"][task.task_name].items() if "," in key}
    totals = {key: value for key, value in totals.items() if "_stderr," not in key}
    return Verdicts(task=task, totals=totals, values=values, filtered=filtered, targets=targets)


def _seed() -> None:
    """Seed the random generators that scoring uses.

    IFEval samples arguments that a row lacks, and its language detection is random too.
    """
    random.seed(0)
    if "langdetect" in sys.modules:
        sys.modules["langdetect"].DetectorFactory.seed = 0
