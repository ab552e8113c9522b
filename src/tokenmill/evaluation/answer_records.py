"""Grade the generated answers to problems, and build one JSON record per problem.

    problems ──a GenerateFn──▶ texts ──answers.judge──▶ records

A problem is a benchmark question that is answered by generating text. The answers may come from a local
engine, an endpoint or a stored file. This module does not import torch.
"""

from collections.abc import Callable, Iterator, Sequence

from tokenmill.evaluation.evaluate_config import GenerativeConfig
from tokenmill.evaluation.grading.answers import GradedAnswer, grade_calls, judge, sample_metrics
from tokenmill.evaluation.grading.diagnosis import answer_fields
from tokenmill.evaluation.grading.replies import ModelResponse
from tokenmill.evaluation.grading.rewards import mean_reward
from tokenmill.evaluation.grading.sandbox import Sandbox, record_isolations
from tokenmill.evaluation.grading.tool_calls import load_calls
from tokenmill.evaluation.metrics import Record
from tokenmill.evaluation.tasks.items import REWARD, Problem
from tokenmill.tokens.chat.parsing import final_answer

GenerateFn = Callable[[Sequence[Problem]], Iterator[tuple[int, ModelResponse]]]
"""A function that generates answers, and yields each problem's index and samples as they finish."""


def score_problems(
    problems: Sequence[Problem], ask: GenerateFn, config: GenerativeConfig
) -> Iterator[Record]:
    """Generate answers with ``ask``, and yield the record of each problem as soon as it is graded.

    Raises:
        ConfigError: grading must run generated code, which is not allowed or not possible here.
    """
    sandbox = Sandbox(config.sandbox)
    for index, response in ask(problems):
        problem = problems[index]
        with record_isolations() as isolations:
            grades, scores = _grade(problem, response, sandbox, config)
        yield {
            "kind": "answer",
            "task": problem.task,
            "id": problem.id,
            "digest": problem.digest,
            "prompt_version": problem.prompt_version,
            "prompt": problem.prefix + problem.query,
            "answers": list(problem.answers),
            "written": list(response.texts),
            "extracted": [grade.extracted for grade in grades],
            "remarks": [grade.remark for grade in grades],
            "scores": scores,
            "num_tokens": response.num_tokens,
            "dropped_tokens": response.dropped_tokens,
            **({"isolation": sorted(isolations)} if isolations else {}),
            **answer_fields(problem, response, [not grade.is_parsed for grade in grades]),
        }


def _grade(
    problem: Problem, response: ModelResponse, sandbox: Sandbox, config: GenerativeConfig
) -> tuple[list[GradedAnswer], dict[str, float]]:
    """Return the grade of each sample, and the scores of the problem."""
    texts = response.texts
    if problem.chat is not None and problem.checks_calls:
        expected = load_calls(problem.answers[0])
        grades = [grade_calls(reply, expected, problem.chat.tools) for reply in response.replies]
        return grades, sample_metrics(grades, config.pass_at)
    if problem.judge != REWARD:
        grades = judge([problem] * len(texts), texts, sandbox, is_chat=response.is_chat)
        return grades, sample_metrics(grades, config.pass_at)
    # A reward function gives only a number, so no sample counts as right.
    assert config.reward is not None
    assert problem.row is not None
    grades = [GradedAnswer(extracted=final_answer(text).strip(), right=False, scores={}) for text in texts]
    return grades, {REWARD: mean_reward(config.reward.function, problem.row, texts, response.ids)}
