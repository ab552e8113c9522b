"""Chat and thinking models get the right score, or a warning that names the cause."""

import functools
import json
import sys
from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Any

import pytest
import tokenizers
from served import Handler, Server, serving

from tokenmill.errors import ConfigError
from tokenmill.evaluation.answer_records import GenerateFn, score_problems
from tokenmill.evaluation.evaluate_config import EvaluateConfig, GenerativeConfig
from tokenmill.evaluation.evaluator import check_questions
from tokenmill.evaluation.generation import local_generator
from tokenmill.evaluation.grading.diagnosis import counts_of, diagnose, warnings_of
from tokenmill.evaluation.grading.programs import chat_program
from tokenmill.evaluation.grading.replies import answer_of
from tokenmill.evaluation.grading.sandbox import SandboxConfig
from tokenmill.evaluation.remote import remote_generator
from tokenmill.evaluation.results import summarise
from tokenmill.evaluation.tasks.benchmarks import BENCHMARKS
from tokenmill.evaluation.tasks.items import Problem, item_of
from tokenmill.inference.configs import EndpointConfig
from tokenmill.inference.endpoint import Endpoint
from tokenmill.inference.generation.decoding import Generated, Prompt, StoppingCriteria
from tokenmill.inference.generation.sampling import SamplingConfig
from tokenmill.tokens.chat.formats import HARMONY, REASONING_MARKS
from tokenmill.tokens.tokenizer import Tokenizer

TEMPLATE = "{% for message in messages %}Q: {{ message.content }}\n{% endfor %}A: "
THINKING = TEMPLATE + "{% if enable_thinking is false %}<think></think>{% else %}<think>\n{% endif %}"
CHAT = GenerativeConfig(as_chat=True, sandbox=SandboxConfig(allow=True))
PLAIN = replace(CHAT, as_chat=False)
THOUGHT = "Question: is it 5?\nNo.\n" * 60
"""Longer than every limit of a task, and full of stop strings."""
QUERY = 'import math\n\n\ndef twice(n):\n    """Double a number."""\n'
FUNCTION = "def twice(n):\n    # a product\n    return math.prod([2, n])\n"
on_linux = pytest.mark.skipif(not sys.platform.startswith("linux"), reason="programs run on Linux only")


def problem_of(name: str, **row: str) -> Problem:
    question = BENCHMARKS[name].ask(row)
    problem = item_of(question, query=question.query, id="1", task=name, prompt_version="1")
    assert isinstance(problem, Problem)
    return problem


GSM8K = problem_of("gsm8k", question="How many legs do eighteen cats have together?", answer="#### 72")
HUMANEVAL = problem_of(
    "humaneval",
    prompt=QUERY,
    canonical_solution="",
    entry_point="twice",
    test="def check(f):\n    assert f(4) == 8\n",
)
LETTER = replace(GSM8K, task="letter", answers=("B",), judge="letter", stops=("\n",), max_new_tokens=16)


@functools.cache
def tokenizer_of(template: str) -> Tokenizer:
    """A token for every byte."""
    alphabet = ["<|endoftext|>", *sorted(tokenizers.pre_tokenizers.ByteLevel.alphabet())]
    made = tokenizers.Tokenizer(tokenizers.models.BPE({name: n for n, name in enumerate(alphabet)}, []))
    made.pre_tokenizer = tokenizers.pre_tokenizers.ByteLevel(add_prefix_space=False)
    made.decoder = tokenizers.decoders.ByteLevel()
    made.add_special_tokens(["<|endoftext|>"])
    files = {"tokenizer_config.json": json.dumps({"chat_template": template}).encode()} if template else {}
    return Tokenizer(made.to_str().encode(), files=files)


class Scripted:
    """An engine whose samples are the given texts, ended as the batcher ends them."""

    def __init__(self, *replies: str, template: str = TEMPLATE, seq_len: int = 40_000) -> None:
        self.tokenizer, self.seq_len, self._replies = tokenizer_of(template), seq_len, replies
        self.prompts: list[str] = []

    def texts(self, prompts: Sequence[Prompt], *, limits: StoppingCriteria, **_: Any) -> Iterator[Any]:
        assert limits.max_new_tokens < self.seq_len
        for index, prompt in enumerate(prompts):
            self.prompts.append(self.tokenizer.decode(prompt.ids))
            yield index, tuple(self._sample(reply, prompt, limits) for reply in self._replies)

    def _sample(self, reply: str, prompt: Prompt, limits: StoppingCriteria) -> Generated:
        ids: list[int] = []
        for token in self.tokenizer.encode(reply):
            ids.append(token)
            if limits.is_over and limits.is_over(ids):
                return Generated(ids=tuple(ids), finish_reason="stop")
            if len(ids) >= min(limits.max_new_tokens, self.seq_len - len(prompt.ids)):
                return Generated(ids=tuple(ids), finish_reason="length")
        return Generated(ids=tuple(ids), finish_reason="eos_token")


def evaluate(model: Any, problem: Problem, config: GenerativeConfig = CHAT) -> dict[str, Any]:
    """Results of a task of one problem, with its primary ``score``, its record and its printed warnings."""
    ask = local_generator(model, model.tokenizer, config) if isinstance(model, Scripted) else model
    [record] = score_problems([problem], ask, config)
    metric = BENCHMARKS[problem.task].metric if problem.task in BENCHMARKS else "exact_match"
    header = {"code_version": "", "config": {}, "model": {}, "tokenizer": {}}
    results = summarise({**header, "metrics": {problem.task: metric}}, [record])
    task = results["tasks"][problem.task]
    shown = {"counts": counts_of(results, problem.task), "warning": "\n".join(warnings_of(results))}
    return {**record, **task, **shown, "score": task["metrics"][task["metric"]]["value"]}


# --- reasoning


@pytest.mark.not_quick
@pytest.mark.parametrize("sign", REASONING_MARKS)
def test_correct_reasoning_model_gets_full_score_without_warnings(sign: str) -> None:
    marks = REASONING_MARKS[sign]
    reply = marks.opening + THOUGHT + marks.closing + "<|channel|>final<|message|>" * (marks is HARMONY)
    reply += "They have\n\\boxed{72}. "
    model = Scripted(f"{reply}Question: and 5 more?", template=f"{{# {marks.opening} #}}{TEMPLATE}")
    found = evaluate(model, GSM8K)
    assert (found["score"], found["metric"], found["counts"], found["warning"]) == (1, "pass_at_1", "", "")
    assert found["written"] == [reply]
    assert found["num_tokens"] == len(f"{reply}Question:"), "it continues after the stop string"


def test_reasoning_opened_by_the_prompt_is_excluded_from_grading() -> None:
    model = Scripted(f"{THOUGHT}</think>\n\nB\nor C", template=THINKING)
    exact = replace(LETTER, judge="exact")
    assert evaluate(model, exact)["score"] == 1
    assert evaluate(model, replace(exact, query="Q: why?\nA: <think>\n"), PLAIN)["score"] == 1


def test_chat_template_kwargs_are_passed_to_the_chat_template() -> None:
    model = Scripted("72", template=THINKING)
    found = evaluate(model, GSM8K, replace(CHAT, chat_template_kwargs={"enable_thinking": False}))
    assert found["score"] == 1
    assert model.prompts[0].endswith("<think></think>")


def test_reply_without_reasoning_is_cut_at_the_normal_max_new_tokens() -> None:
    model = Scripted("B" * 99, template="{# <think> #}" + TEMPLATE)
    assert evaluate(model, replace(LETTER, judge="exact"))["written"] == ["B" * 16]
    assert evaluate(model, LETTER, replace(CHAT, max_new_tokens=7))["written"] == ["B" * 7]


def test_letter_answer_is_found_after_a_leading_explanation() -> None:
    assert evaluate(Scripted("Let me see, step by step.\n\nThe answer is B."), LETTER)["score"] == 1


def test_leading_newline_triggers_the_stop_string_only_for_base_models() -> None:
    assert answer_of("\nB\nC", ["\n"]) == ""
    assert answer_of("\nB\nC", ["\n"], is_chat=True).strip() == "B"
    assert answer_of("<think>B\n</think>\n\n    B\nC", ["\n"]) == "    B"
    assert answer_of("<think>B\n", ["\n"]) == ""


def test_truncated_and_unparsed_answers_are_counted_per_sample() -> None:
    config = replace(CHAT, num_samples=4, pass_at=(1, 2), sampling=SamplingConfig(temperature=0.6))
    replies = ("Hm.</think>72", "Hm.</think>71", "Hm.</think>No idea.", THOUGHT)
    found = evaluate(Scripted(*replies, template=THINKING), GSM8K, replace(config, max_new_tokens=99))
    assert (found["score"], found["metrics"]["pass_at_2"]["value"]) == (0.25, 0.5)
    assert found["counts"] == "1 truncated, 2 unparsed of 4"


# --- programs


@pytest.mark.not_quick
@on_linux
@pytest.mark.parametrize("thought", ["", "<think>```python\ndef twice(n): return n\n```\nNo.</think>"])
def test_humaneval_chat_replies_are_graded_as_passed_failed_or_without_code(thought: str) -> None:
    reply = f"{thought}Here it is:\n\n```python\n{FUNCTION}\nprint(twice(int(input())))\n```\n\n# Notes"
    found = evaluate(Scripted(reply, reply.replace("[2,", "[3,"), "I cannot."), HUMANEVAL)
    assert found["remarks"] == ["", "failed: AssertionError", "no_code"]
    assert found["counts"] == "1 unparsed of 3"


@pytest.mark.parametrize(
    "answer",
    [
        FUNCTION,
        f"This is it:\n{FUNCTION}",
        f"This is it: ```python\n{FUNCTION}```",
        f"```\n{FUNCTION.rstrip()}```",
        f"```Python\r\n{FUNCTION}```\r\nDone.",
        f"~~~py\n{FUNCTION}~~~",
        f"```python\n{FUNCTION}",
        "1. Write:\n   ```python\n   def twice(n):\n       return 2 * n\n   ```",
        f"```bash\npip install it\n```\n```python\n{FUNCTION}```\n```\n>>> twice(4)\n8\n```",
        f"```python\n{FUNCTION}```\nUse:\n```python\nfrom solution import twice\nassert twice(1) == 3\n```",
        f"```python\ndef twice(n): return n\n```\nNo:\n```python\n{FUNCTION}```",
        "```python\nimport operator\n```\n```python\ndef add(a): return operator.add(a, a)\n```\n"
        "```python\ndef twice(n): return add(n)\n```",
        "```python\ndef twice(n): return TWO * n\nTWO = 2\nx = twice(None)\ny = x\n```",
        f"```python\n{FUNCTION}if __name__ == '__main__':\n    raise SystemExit\n```",
        "```python\nfrom __future__ import annotations\ndef twice(n: Int): return 2 * n\n```",
        '```python\ndef twice(n):\n    """```\\d"""\n    return 2 * n\n```',
        "```python\n    return 2 * n\n```",
        "```python\nreturn 2 * n\n```",
        "    def add(a): return a + a\n    return add(n)",
    ],
)
@pytest.mark.filterwarnings("ignore:.*invalid escape")
def test_program_is_extracted_from_the_code_block_of_a_chat_reply(answer: str) -> None:
    names: dict[str, Any] = {"__name__": "__main__"}
    exec(chat_program(QUERY, answer) or "", names)
    assert names["twice"](4) == 8


def test_code_extraction_accepts_prose_prompts_and_returns_none_without_valid_python() -> None:
    answer = "```python\ndef one(): return 1\n```"
    for query in ("Write a function, please.", "def one():\n"):
        compile(chat_program(query, answer) or "?", "program", "exec")
    for answer in ("", "I cannot do that.", "```js\nlet a\n```", "```python\n" + "(" * 999):
        assert chat_program(QUERY, answer) is None


# --- warnings


@pytest.mark.parametrize(
    ("model", "problem", "config", "warning"),
    [
        (Scripted(THOUGHT, template=THINKING), GSM8K, replace(CHAT, max_new_tokens=99), "enable_thinking"),
        (Scripted(THOUGHT, template=THINKING, seq_len=600), GSM8K, CHAT, "context is full"),
        (Scripted("so " * 999), GSM8K, CHAT, "token limit. Raise writing.max_new_tokens"),
        (Scripted("Many."), GSM8K, CHAT, "could not be parsed"),
        (Scripted(f"<think>{THOUGHT}</think>72"), GSM8K, PLAIN, "Set as_chat=true"),
        (Scripted(""), GSM8K, PLAIN, "Set as_chat=true"),
        pytest.param(Scripted(f"```python\n{FUNCTION}```"), HUMANEVAL, PLAIN, "as_chat=true", marks=on_linux),
        (Scripted("Hm\n<|im_start|>user\nAnd 5?"), GSM8K, CHAT, "Set as_chat=false"),
        (Scripted(GSM8K.query), replace(GSM8K, stops=()), CHAT, "Set as_chat=false"),
        (Scripted(" It is 72.", template=""), GSM8K, PLAIN, "right value but not the form"),
    ],
)
def test_zero_score_from_a_setup_problem_gives_one_warning_that_names_the_cause(
    model: Any, problem: Problem, config: Any, warning: str
) -> None:
    found = evaluate(model, problem, config)
    assert found["score"] == 0
    assert len(found["warnings"]) == 1
    assert warning in found["warning"]


def test_answers_that_are_right_or_plainly_wrong_give_no_warning() -> None:
    right = evaluate(Scripted(" #### 72" + " so" * 99), GSM8K, PLAIN)
    assert (right["score"], right["counts"], right["warning"]) == (1, "1 truncated of 1", "")
    assert evaluate(Scripted(" #### 71"), GSM8K, PLAIN)["warning"] == ""


def test_evaluation_rejects_negative_max_new_tokens_and_unused_chat_template_kwargs() -> None:
    for values, message in (
        ({"max_new_tokens": -1}, "writing.max_new_tokens"),
        ({"chat_template_kwargs": {"enable_thinking": False}}, "no chat template is used"),
    ):
        with pytest.raises(ConfigError, match=message):
            check_questions([], EvaluateConfig(writing=GenerativeConfig(**values)))


# --- served models


@pytest.fixture
def server(monkeypatch: pytest.MonkeyPatch) -> Iterator[Server]:
    monkeypatch.setenv("no_proxy", "127.0.0.1")
    with serving() as found:
        yield found


def served(server: Server, api: str, reply: str, field: str = "", config: Any = CHAT) -> GenerateFn:
    """A model with a context of 10,000 characters; its server reports reasoning in ``field``, if any."""

    def answer(handler: Handler) -> None:
        asked = server.received[-1]
        if asked["max_tokens"] > 10_000:
            return handler.answer(400, {"error": {"message": "the maximum context length is 10000"}})
        text = reply[: asked["max_tokens"]]
        reason = "length" if text != reply else "stop"
        for stop in asked.get("stop", ()):
            text, reason = (text.partition(stop)[0], "stop") if stop in text else (text, reason)
        thought, _, content = text.removeprefix("<think>").partition("</think>")
        message = {field: thought, "content": content or None} if field else {"content": text}
        choice = {"message": message} if api == "chat" else {"text": text}
        return handler.answer(200, {"choices": [{**choice, "finish_reason": reason}]})

    def generate(problems: Sequence[Problem]) -> Iterator[Any]:
        with Endpoint(EndpointConfig(base_url=server.url, model="m", api=api)) as endpoint:
            yield from remote_generator(endpoint, config)(problems)

    server.faults += [answer] * 9
    return generate


@pytest.mark.parametrize(
    ("api", "field"),
    [
        ("chat", ""),
        ("chat", "reasoning"),
        ("chat", "reasoning_content"),
        ("chat", "hidden"),
        ("completions", ""),
    ],
)
def test_reasoning_model_behind_an_api_is_scored_after_retries_with_fewer_max_tokens(
    server: Server, api: str, field: str
) -> None:
    model = served(server, api, f"<think>{THOUGHT}</think>#### 72 Question: and 5?", field)
    found = evaluate(model, GSM8K)
    assert (found["score"], found["counts"], found["warning"]) == (1, "", "")
    assert ("is it 5?" in found["written"][0]) == (field != "hidden")
    assert [asked["max_tokens"] for asked in server.received[1:]] == [32_768, 16_384, 8192]


def test_api_model_receives_max_tokens_and_chat_template_kwargs(server: Server) -> None:
    config = replace(CHAT, max_new_tokens=50, chat_template_kwargs={"enable_thinking": True})
    found = evaluate(served(server, "chat", f"<think>{THOUGHT}</think>72", "reasoning", config), GSM8K)
    [asked] = server.received
    assert (asked["max_tokens"], asked["chat_template_kwargs"]) == (50, {"enable_thinking": True})
    assert found["counts"] == "1 truncated, 1 unparsed of 1"
    assert "within their reasoning" in found["warning"]


def test_http_402_from_the_model_api_stops_the_evaluation(server: Server) -> None:
    model = served(server, "chat", f"<think>{THOUGHT}</think>72")
    server.faults[1] = lambda handler: handler.answer(402, {"error": {"message": "no credit"}})
    with pytest.raises(ConfigError, match="no credit"):
        evaluate(model, GSM8K)


def test_content_filter_error_on_the_follow_up_request_counts_as_a_refusal(server: Server) -> None:
    model = served(server, "chat", f"<think>{THOUGHT}</think>72")
    server.faults[1] = lambda handler: handler.answer(400, {"error": {"message": "filtered"}})
    assert evaluate(model, GSM8K)["counts"] == "1 refused of 1"
    assert len(server.received) == 2


@on_linux
def test_chat_model_behind_an_api_passes_humaneval_with_a_correct_code_block(server: Server) -> None:
    assert evaluate(served(server, "chat", f"Sure:\n```python\n{FUNCTION}```"), HUMANEVAL)["score"] == 1


def test_warning_and_count_of_truncated_answers_agree_although_one_of_them_is_right():
    record = {"as_chat": False, "written": ["7"], "finish_reasons": ["length"]}
    record |= {"unparsed": [False], "template_mismatch": [False]}
    fields = diagnose([{**record, "scores": {"pass_at_1": score}} for score in (0, 0, 1)], {})
    assert fields["num_truncated_answers"] == 3
    assert fields["warnings"][0].startswith("3 of 3 answers were truncated")


@pytest.mark.parametrize(
    ("answers", "reply", "reason", "warning"),
    [
        (["billing", "shipping"] * 2, "I am sorry to hear", "length", "are none of the labels"),
        (["billing", "shipping"] * 2, "Sorry.", "stop", "are none of the labels"),
        (["billing", "shipping"] * 2, "ship", "length", "Raise writing.max_new_tokens"),
        (["billing", "shipping"], "I am sorry to hear", "length", "longer than every right answer"),
        (["7", "8"] * 2, "9", "stop", ""),
    ],
)
def test_warning_asks_for_more_tokens_only_if_they_can_make_a_reply_right(answers, reply, reason, warning):
    record = {"as_chat": True, "written": [reply], "finish_reasons": [reason]}
    record |= {"unparsed": [False], "template_mismatch": [False], "scores": {"pass_at_1": 0, "word_f1": 0}}
    warnings = diagnose([{**record, "answers": [answer]} for answer in answers], {})["warnings"]
    assert [warning in text for text in warnings] == ([True] if warning else [])


def warn_of_replies(replies, answers, reason):
    record = {"as_chat": True, "finish_reasons": [reason], "unparsed": [False], "template_mismatch": [False]}
    record |= {"scores": {"pass_at_1": 0, "word_f1": 0}}
    pairs = zip(replies, answers, strict=True)
    records = [record | {"written": [reply], "answers": [answer]} for reply, answer in pairs]
    return diagnose(records, {})["warnings"]


@pytest.mark.parametrize(("num_long", "advice"), [(3, "Ask for the answer alone"), (1, "Raise writing")])
def test_truncated_answers_get_one_warning_with_the_advice_that_fits_most(num_long, advice):
    replies = ["The capital is"] * num_long + ["It"] * (4 - num_long)
    [warning] = warn_of_replies(replies, ["Paris", "Rome", "Oslo", "Bern"], "length")
    assert warning.startswith("4 of 4 answers were truncated")
    assert advice in warning


@pytest.mark.parametrize("answers", [["Yes", "Paris"], ["Yes", "No"] * 2])
def test_replies_that_differ_only_in_punctuation_get_the_advice_to_use_the_judge_text(answers):
    [warning] = warn_of_replies([f"{answer}." for answer in answers], answers, "stop")
    assert warning.endswith("conversations.judge=text")
