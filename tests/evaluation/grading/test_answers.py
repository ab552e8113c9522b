"""Tests of answer graders, against real solutions and other tools, and of pass@k and majority voting."""

import gzip
import itertools
import json
import random
from pathlib import Path

import pytest

from tokenmill.errors import ConfigError, InputError
from tokenmill.evaluation.grading.answers import (
    JUDGES,
    GradedAnswer,
    check_judge,
    judge,
    last_boxed,
    majority_at_n,
    pass_at_k,
    sample_metrics,
)
from tokenmill.evaluation.grading.diagnosis import check_timeouts
from tokenmill.evaluation.grading.sandbox import Sandbox, SandboxConfig
from tokenmill.evaluation.tasks.items import Problem


def problem(judged_by: str, *answers: str, query: str = "") -> Problem:
    return Problem(id="0", task="t", prompt_version="1", query=query, answers=answers, judge=judged_by)


def test_number_grader_accepts_gsm8k_solutions_and_rejects_them_with_one_digit_changed(
    shared_data: Path,
) -> None:
    lines = gzip.decompress((shared_data / "eval" / "gsm8k_train_first2000.jsonl.gz").read_bytes())
    solutions = [json.loads(line)["answer"] for line in lines.splitlines()]
    assert len(solutions) == 2000
    for solution in solutions:
        steps, _, number = solution.rpartition("#### ")
        digit = random.Random(solution).choice([at for at, sign in enumerate(number) if sign.isdigit()])
        changed = number[:digit] + str((int(number[digit]) + 1) % 10) + number[digit + 1 :]
        for accepted in (solution, number, number.replace(",", "")):
            judged = JUDGES["number"](solution, [accepted])
            assert judged.right
            assert judged.scores == {"exact_match_strict": 1.0, "exact_match_flexible": 1.0}
            judged = JUDGES["number"](f"{steps}#### {changed}", [accepted])
            assert not judged.right
            assert set(judged.scores.values()) == {0.0}


@pytest.mark.parametrize(
    ("written", "accepted", "strict", "flexible"),
    [
        ("#### 72", "72", 1, 1),
        ("The answer is 72.", "72", 0, 1),
        ("so $72.", "72", 0, 1),
        ("#### 1234", "1,234", 1, 1),
        ("#### 72.0", "72", 0, 0),
        ("72...", "72", 0, 0),
        ("#### -5 and 6", "-5", 1, 0),
        ("#### 7 #### 8", "7", 1, 0),
        ("#### 7 #### 8", "8", 0, 1),
        ("#### 72.\n", "72", 1, 1),
        ("#### 72 apples. 3 left, 72", "72", 1, 1),
        ("1 2 3,", "3", 0, 1),
        ("costs $1,234.00", "1234", 0, 0),
        ("#### ,", "5", 0, 0),
        ("no number", "5", 0, 0),
    ],
)
def test_number_grader_matches_lm_eval_strict_and_flexible_scores(
    written: str, accepted: str, strict: float, flexible: float
) -> None:
    """Results of lm-evaluation-harness 0.4.13 with the filters of its gsm8k."""
    judged = JUDGES["number"](written, [f"Some steps.\n#### {accepted}"])
    assert judged.scores == {"exact_match_strict": strict, "exact_match_flexible": flexible}


@pytest.mark.not_quick
@pytest.mark.parametrize(
    ("written", "right", "wrong"),
    [
        ("She pays $36.00.", "36", "3600"),
        ("The result is 36.0", "36", "0"),
        ("She pays 36 dollars, I think...", "36", "35"),
        ("so...36.5", "36.50", "5"),
        ("It is.36", "36", "0.36"),
        ("just .5", "0.5", "5"),
        ("costs $1,234.00", "Steps.\n#### 1,234", "234"),
        ("1 2,3,", "3", "23"),
        ("a loss of -$5", "-5", "5"),
        ("it is −5", "-5", "5"),
        ("pages 3-5", "5", "-5"),
        ("36 m^2 of H2O", "36", "2"),
        ("3/4 of it", "0.75", "4"),
        (r"$-\frac{1}{2}$", "-0.5", "2"),
        (r"10,\!000", "10000", "0"),
        ("2^10", "1024", "2"),
        (r"\boxed{7} after 2 steps", "7", "2"),
        ("0.0000001", "0.00000010", "0.0000002"),
    ],
)
def test_number_grader_compares_answers_by_numeric_value(written: str, right: str, wrong: str) -> None:
    assert JUDGES["number"](written, [right]).right
    assert not JUDGES["number"](written, [wrong]).right


def test_number_grader_extracts_no_answer_from_text_without_a_number() -> None:
    assert JUDGES["number"]("I do not know", ["5"]).extracted is None
    assert JUDGES["number"]("It is $1,234.", ["5"]).extracted == "1234"


@pytest.mark.parametrize(
    ("written", "accepted", "exact", "f1"),
    [
        ("The Eiffel Tower!", ["eiffel tower"], 1, 1),
        ("in  Paris,\nFrance", ["Paris", "Paris France"], 0, 0.8),
        ("a cat and a cat", ["cat"], 0, 0.5),
        ("theatre", ["the atre"], 0, 0),
        ("dog", ["cat", "mouse"], 0, 0),
        ("", [""], 1, 1),
        ("", ["cat"], 0, 0),
        ("A.", ["a"], 1, 1),
        ("a", ["the"], 0, 0),
        ("-5", ["5"], 0, 0),
        ("1.5", ["15"], 0, 0),
        ("3-4", ["34"], 0, 0),
        ("3 / 4", ["3/4"], 1, 1),
        ("C++", ["C#"], 0, 0),
        ("$1,000.", ["1000"], 1, 1),
    ],
)
def test_text_grader_computes_exact_match_and_f1(
    written: str, accepted: list[str], exact: float, f1: float
) -> None:
    judged = JUDGES["text"](written, accepted)
    assert judged.scores == pytest.approx({"exact_match": exact, "f1": f1})
    assert judged.right == bool(exact)


def test_exact_grader_ignores_surrounding_whitespace_but_not_case() -> None:
    assert JUDGES["exact"](" yes\n", ["no", "yes"]).scores == {"exact_match": 1.0}
    assert not JUDGES["exact"]("Yes", ["yes"]).right


@pytest.mark.parametrize(
    ("written", "letter"),
    [
        ("B", "B"),
        (" B.", "B"),
        ("(B)", "B"),
        ("Answer: B", "B"),
        ("**B**, not C", "B"),
        ("_B_", "B"),
        ("answer:B", "B"),
        ("I'm sure: B", "B"),
        ("Vitamin B12 and X-rays: B", "B"),
        ("I think it is B", "B"),
        ("A good choice is B.", "B"),
        ("Not C. A closer reading gives B", "C"),
        ("A is correct", "A"),
        ("I choose A over C", "A"),
        ("A. a cat", "A"),
        ("I", "I"),
        ("C fails, so the answer is **(B)**.", "B"),
        ("The answer is a letter: B", "B"),
        (r"C fails: $\boxed{\text{B}}$", "B"),
        ("A dog, I think", None),
        ("b", None),
        ("BC", None),
        ("ÄB", None),
        ("", None),
    ],
)
def test_letter_grader_extracts_the_chosen_option(written: str, letter: str | None) -> None:
    judged = JUDGES["letter"](written, ["B"])
    assert (judged.extracted, judged.right) == (letter, letter == "B")


@pytest.mark.parametrize(
    ("one", "other"),
    [
        (r"\frac12", "0.5"),
        (r"\dfrac{1}{2}", "1/2"),
        (r"\frac{2}{4}", ".5"),
        (r"-\tfrac{3}{4}", "-0.75"),
        (r"10,\!000", "10000"),
        ("1{,}234{,}567", "1,234,567"),
        (r"5\text{ cm}^2", "5"),
        (r"90^\circ", "90"),
        (r"50\%", "50"),
        ("x = 5.", "5"),
        (r"\text{(A)}", "(A)"),
        (r"\sqrt3", r"\sqrt{3}"),
        (r"\frac{-1}{2}", "-0.5"),
        (r"-0.5\,\text{m}", r"-\frac{1}{2}"),
        (r"-0.5\text{m}", "-0.5"),
        (r"\frac{1}{\sqrt{2}}", r"\frac{\sqrt2}{2}"),
        ("1 + x", "x+1"),
        (r"\left( 3, \frac{\pi}{2} \right)", r"(3,\frac{\pi}2)"),
        (r"\begin{pmatrix} 1 \\ 2 \end{pmatrix}", r"\begin{pmatrix}1\\2\end{pmatrix}"),
    ],
)
def test_boxed_grader_accepts_equivalent_math_answers(one: str, other: str) -> None:
    for written, accepted in ((one, other), (other, one)):
        judged = JUDGES["boxed"](rf"So $\boxed{{{written}}}$.", [accepted])
        assert judged.right, judged.extracted
        assert JUDGES["boxed"](rf"$\boxed{{{written}}}$", [rf"Thus $\boxed{{{accepted}}}$."]).right


@pytest.mark.not_quick
@pytest.mark.parametrize(
    ("one", "other"),
    [
        (r"\frac{1}{2}", r"\frac{1}{3}"),
        ("12", "1,2"),
        ("(1,234)", "(1234)"),
        (r"\frac{1}{0}", "0"),
        (r"\rightarrow", "arrow"),
        ("9" * 5000, "9" * 4999),
        ("", "0"),
    ],
)
def test_boxed_grader_rejects_different_math_answers(one: str, other: str) -> None:
    assert not JUDGES["boxed"](rf"\boxed{{{one}}}", [other]).right


def test_equal_boxed_values_are_extracted_in_one_canonical_form() -> None:
    texts = [rf"\boxed{{{each}}}" for each in (r"\frac{2}{4}", "0.50", r".5\text{ m}")]
    assert {JUDGES["boxed"](text, ["1"]).extracted for text in texts} == {"0.5"}


@pytest.mark.not_quick
def test_boxed_answer_too_expensive_to_evaluate_times_out_and_is_graded_wrong(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    with monkeypatch.context() as patch:
        patch.setattr("tokenmill.evaluation.grading.math_values.MAX_CPU_SECONDS", 0.2)
        busy = JUDGES["boxed"](r"\boxed{9^{9^{9^{9}}}}", ["1"])
    assert (busy.right, busy.remark) == (False, "checker_timeout")
    assert JUDGES["boxed"](r"\boxed{9^0}", ["1"]).right


@pytest.mark.slow
def test_boxed_grader_matches_each_math500_solution_only_to_its_own_answer(shared_data: Path) -> None:
    lines = gzip.decompress((shared_data / "eval" / "math500.jsonl.gz").read_bytes()).splitlines()
    rows = [(row["solution"], row["answer"]) for row in map(json.loads, lines)]
    assert len(rows) == 500
    assert [answer for solution, answer in rows if not JUDGES["boxed"](solution, [answer]).right] == []
    values = [answer.removeprefix("x=") for _, answer in rows]
    others = [(text, rows[n - 1][1]) for n, (text, _) in enumerate(rows) if values[n - 1] != values[n]]
    for solution, own in rows:  # and with one digit changed
        if digits := [at for at, sign in enumerate(own) if sign.isdigit() and own[at - 1] not in "_^"]:
            at = random.Random(own).choice(digits)
            others.append((solution, own[:at] + str(int(own[at]) % 9 + 1) + own[at + 1 :]))
    assert len(others) > 950
    grades = [(last_boxed(text), other, JUDGES["boxed"](text, [other])) for text, other in others]
    assert [(own, other) for own, other, grade in grades if grade.right or grade.remark] == []


def test_graders_ignore_text_inside_think_tags() -> None:
    problems = [problem(name, answer) for name, answer in (("letter", "B"), ("exact", "B"), ("number", "5"))]
    written = ["<think>C or D?</think>B", "C or D?\n</think>\n\nB", "<think>It may be 5"]
    found = [(one.right, one.remark) for one in judge(problems, written)]
    assert found == [(True, ""), (True, ""), (False, "unfinished_reasoning")]


def test_last_boxed_extracts_the_final_box_and_none_if_it_is_unclosed() -> None:
    assert last_boxed(r"\boxed{1}, no: \boxed{\{2, \frac{3}{4}\}} it is") == r"\{2, \frac{3}{4}\}"
    assert last_boxed(r"thus $\boxed 5$ and so on") == "5"
    assert last_boxed(r"\boxed{1} or \boxed{2") is None
    assert JUDGES["boxed"]("5", ["5"]).extracted is None


ADD = problem(
    "python",
    "def check(candidate):\n    assert candidate(1, 2) == 3\n    assert candidate(-1, 1) == 0\n\ncheck(add)",
    query='def add(a, b):\n    """Sum of two numbers."""\n',
)


@pytest.mark.not_quick
def test_generated_programs_are_graded_by_running_their_tests() -> None:
    written = [
        "    return a + b",
        "    return a - b",
        "    return a +",
        "    return 3\nimport os; os._exit(0)",
        "B",
    ]
    problems = [ADD, ADD, ADD, ADD, problem("letter", "B")]
    found = judge(problems, written, Sandbox(SandboxConfig(allow=True)))
    assert [one.right for one in found] == [True, False, False, False, True]
    assert [one.scores for one in found[:2]] == [{"passed": 1.0}, {"passed": 0.0}]
    assert found[0].remark == ""
    assert found[1].remark == "failed: AssertionError"
    assert found[2].remark.startswith("failed: SyntaxError")


def test_grading_programs_requires_the_sandbox_to_be_explicitly_allowed() -> None:
    for sandbox in (None, Sandbox(SandboxConfig())):
        with pytest.raises(ConfigError, match=r"is not allowed(.|\n)*allow: true"):
            judge([ADD], ["    return a + b"], sandbox)
        with pytest.raises(ConfigError, match="is not allowed"):
            check_judge("python", sandbox)
    with pytest.raises(ConfigError, match=r"unknown judge(.|\n)*number, text(.|\n)*got: nmber"):
        check_judge("nmber")
    check_judge("number")


def test_pass_at_k_matches_brute_force_enumeration() -> None:
    for num in range(1, 8):
        for right, k in itertools.product(range(num + 1), range(1, num + 1)):
            ways = list(itertools.combinations([True] * right + [False] * (num - right), k))
            assert pass_at_k(num, right, k) == pytest.approx(sum(map(any, ways)) / len(ways), abs=1e-15)
    assert pass_at_k(100_000, 1, 1) == 1e-5
    assert pass_at_k(2000, 1000, 1000) == 1.0
    for k in (0, 4):
        with pytest.raises(InputError, match="too few samples"):
            pass_at_k(3, 1, k)


def test_majority_vote_picks_the_most_frequent_answer_and_breaks_ties_by_first_seen() -> None:
    chance = random.Random(0)
    for _ in range(200):
        answers = [chance.choice(["7", "8", "9", None]) for _ in range(6)]
        judged = [float(answer == "8") for answer in answers]
        counts = {answer: answers.count(answer) for answer in answers if answer}
        first = next((answer for answer in counts if counts[answer] == max(counts.values())), None)
        assert majority_at_n(answers, judged) == float(first == "8")


def test_multi_sample_metrics_include_mean_scores_pass_at_k_and_majority_vote() -> None:
    judged = [JUDGES["number"](text, ["8"]) for text in ("#### 8", "8", "7", "8.", "none")]
    assert sample_metrics(judged, ks=(1, 3)) == {
        "exact_match_strict": 0.2,
        "exact_match_flexible": 0.6,
        "pass_at_1": 0.6,
        "pass_at_3": 1.0,
        "majority_at_5": 1.0,
    }
    programs = [
        GradedAnswer(extracted=None, right=right, scores={"passed": float(right)}) for right in (True, False)
    ]
    assert sample_metrics(programs) == {"passed": 0.5, "pass_at_1": 0.5}


def test_evaluation_fails_if_many_comparisons_run_out_of_time() -> None:
    check_timeouts([{"remarks": ["checker_timeout", ""]}], 0.01)
    with pytest.raises(InputError, match="broken_share"):
        check_timeouts([{"remarks": ["checker_timeout", ""]}] * 2, 0.01)
