r"""Rule-based judges of generated answers, and metrics over several samples of a problem.

    problem, generation ──judge──▶ GradedAnswer: extracted answer, correctness, scores
                                        │ × n samples
                                        ▼
                                     sample_metrics: means, pass@k, majority@n

Evaluation and the rewards of reinforcement learning both use these judges. A judge is a pure function of the
text and the accepted answers, and ``JUDGES`` lists them by name. The exception is the judge ``python``, which
executes generated code and so needs an enabled sandbox. The function ``judge`` removes the reasoning from a
reply before it calls the problem's judge.

>>> JUDGES["letter"]("Answer: (B)", ["B"]).right
True
>>> JUDGES["boxed"](r"so $x = \boxed{.50}$.", ["0.5"]).extracted
'0.5'
"""

import json
import math
import re
import string
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from fractions import Fraction
from types import MappingProxyType

from tokenmill.errors import ConfigError, InputError
from tokenmill.evaluation.grading.math_values import check_installed, compare_values
from tokenmill.evaluation.grading.program_runs import run_tests
from tokenmill.evaluation.grading.program_tests import LAYOUTS, Pairs, Script, Tests, read_tests
from tokenmill.evaluation.grading.programs import chat_program, chat_script, parse_code
from tokenmill.evaluation.grading.sandbox import ProgramResult, Sandbox, SandboxConfig, refusal_error
from tokenmill.evaluation.grading.tool_calls import dump_calls, dump_value, find_mismatch
from tokenmill.evaluation.tasks.items import REPLY, Problem
from tokenmill.tokens.chat.calls import Tools
from tokenmill.tokens.chat.messages import ToolCall
from tokenmill.tokens.chat.parsing import Reply, final_answer

PYTHON = "python"
"""Name of the judge that runs a generated program against its tests."""
TIMEOUT = "checker_timeout"
"""Remark on an answer whose comparison ran out of time or memory. The answer counts as wrong."""
ONLY_REASONING = "unfinished_reasoning"
"""Remark on a text in which no answer follows the reasoning."""
NO_CODE = "no_code"
"""Remark on a chat model's answer that has no Python code."""


@dataclass(frozen=True, kw_only=True)
class GradedAnswer:
    """A judge's result for one generated answer."""

    extracted: str | None
    """The normalized answer, used for comparison and voting. None if no answer was found."""
    right: bool
    """Whether the answer is correct."""
    scores: Mapping[str, float]
    """The judge's scores by name, each from 0 to 1."""
    remark: str = ""
    """The reason why a program or tool call failed, or ``TIMEOUT``, ``ONLY_REASONING`` or ``NO_CODE``."""

    @property
    def is_parsed(self) -> bool:
        """Whether an answer or a program was found."""
        if self.right or self.remark == TIMEOUT:
            return True
        if "passed" in self.scores:  # a program
            return self.remark not in (ONLY_REASONING, NO_CODE)
        return bool(self.extracted)


Judge = Callable[[str, Sequence[str]], GradedAnswer]


def _exact_match(extracted: str | None, accepted: Sequence[str | None]) -> GradedAnswer:
    right = extracted is not None and extracted in accepted
    return GradedAnswer(extracted=extracted, right=right, scores={"exact_match": float(right)})


# GSM8K: Cobbe et al. (2021), arXiv 2110.14168; extraction as in lm-evaluation-harness 0.4.13, task gsm8k.
_STRICT = re.compile(r"#### (-?[0-9.,]+)")
_FLEXIBLE = re.compile(r"-?[$0-9.,]{2,}|-?[0-9]+")
# A number in a solution: an optional sign and currency symbol, and then the digits in one of three forms.
#   1. A LaTeX fraction, such as \frac{1}{2}.
#   2. A decimal with optional thousands separators, and an optional denominator or exponent.
#   3. A number directly after an ellipsis or a word's full stop, as in "so...7" or "apples.7".
_NUMBER = re.compile(
    r"""
    (?=[-−\\$€£0-9.])    # quickly past all else
    (?P<sign> (?<![\w)}]) [-−] )? (?:\\?[$€£])?
    (?P<digits>
        \\[dt]?frac \{-?[0-9.]+\} \{[0-9.]+\}
      | (?<![0-9A-Za-z^]) (?<!\^\{) (?<![\w.]\.)    # no part of H2O, m^2 or 1.2.3
        (?: (?:[0-9]{1,3} (?:(?:,|,\\!|\{,\}) [0-9]{3})+ (?![0-9]) | [0-9]+) (?:\.[0-9]+)? | (?<!\.)\.[0-9]+ )
        (?: /[0-9]+ | \^[0-9]+ | \^\{-?[0-9]+\} )?
      | (?<=\.\.) [0-9]+ (?:\.[0-9]+)? | (?<=[A-Za-z]\.) [0-9]+ (?:\.[0-9]+)?
    )
    """,
    re.VERBOSE,
)


def _number(text: str, answers: Sequence[str]) -> GradedAnswer:
    r"""Judge a solution that ends in a number, as those of GSM8K do (arXiv 2110.14168).

    The answer is the last ``\boxed{…}``, or else the last number. It is right if its value equals an accepted
    one. The two scores follow lm-evaluation-harness instead, which compares strings, so that 72.0 is not 72.
    ``exact_match_strict`` is its ``exact_match,strict-match``: the first number after ``####``.
    ``exact_match_flexible`` is its ``exact_match,flexible-extract``: the last number, without commas, dollar
    signs and a final full stop.

    ``answers`` holds accepted numbers, or whole solutions that end in ``#### number`` or have a boxed number.
    """
    accepted = {_normalise_number(answer.strip()) for answer in answers}
    strict_match = _STRICT.search(text)
    strict_answer = _normalise_number(strict_match[1]) if strict_match else None
    flexible_matches = _FLEXIBLE.findall(text)
    flexible_answer = (_normalise_number(flexible_matches[-1]) or None) if flexible_matches else None
    scores = {
        "exact_match_strict": float(strict_answer in accepted),
        "exact_match_flexible": float(flexible_answer in accepted),
    }
    grade = _by_value(last_boxed(text) or _last_number(text), answers)
    return replace(grade, scores=scores)


def _last_number(text: str) -> str | None:
    found = _NUMBER.findall(text)
    if not found:
        return None
    sign, digits = found[-1]
    return f"-{digits}" if sign else str(digits)


def _by_value(answer: str | None, answers: Sequence[str]) -> GradedAnswer:
    """Grade an extracted answer by its mathematical value. ``answers`` may hold whole solutions."""
    if not answer or not answer.strip():
        return _exact_match(None, ())
    accepted = [
        last_boxed(solution) or solution.rpartition("#### ")[2].strip().strip("$") for solution in answers
    ]
    normal_form, is_right = compare_values(answer, accepted)  # is_right is None after a timeout
    return GradedAnswer(
        extracted=normal_form,
        right=bool(is_right),
        scores={"exact_match": float(bool(is_right))},
        remark=TIMEOUT if is_right is None else "",
    )


def _normalise_number(text: str) -> str:
    return text.replace(",", "").replace("$", "").rpartition("#### ")[2].removesuffix(".")


_PUNCTUATION = re.compile(
    rf"""
    (?P<kept>
        (?<!\w) [-<>] (?=\.?\d)    # the sign of a number
      | (?<![a-z.]) \. (?=\d)    # a decimal point
      | (?<=\d) \s* [-+*/^:<>] \s* (?=\d)    # an operator
      | (?<=[a-z]) [+\#]+ (?!\w)    # as in C++ and C#
    )
    | [{re.escape(string.punctuation)}]
    """,
    re.VERBOSE,
)
_ARTICLES = re.compile(r"\b(a|an|the)\b")


def _text(text: str, answers: Sequence[str]) -> GradedAnswer:
    """Judge a short text by exact match and by F1 over its words, as SQuAD does (arXiv 1606.05250, 6.1).

    Case, punctuation, articles and white space are ignored; the best of the accepted answers counts.
    Unlike in SQuAD, symbols that change a number or a name stay, and so does a text of only "A" or "?".
    """
    predicted = _normalise_text(text)
    accepted = [_normalise_text(answer) for answer in answers]
    exact = _exact_match(predicted, accepted)
    overlap = max(_f1(predicted.split(), answer.split()) for answer in accepted)
    return GradedAnswer(extracted=predicted, right=exact.right, scores={**exact.scores, "f1": overlap})


def _normalise_text(text: str) -> str:
    text = text.lower()
    words = _PUNCTUATION.sub(lambda match: (match["kept"] or "").strip(), text)
    return " ".join(_ARTICLES.sub(" ", words).split() or words.split() or text.split())


def _f1(predicted: Sequence[str], expected: Sequence[str]) -> float:
    """Return the F1 score of two word lists. Two empty lists score 1, as in SQuAD 2.0 (arXiv 1806.03822)."""
    if not predicted or not expected:
        return float(predicted == expected)
    return 2 * (Counter(predicted) & Counter(expected)).total() / (len(predicted) + len(expected))


def _exact(text: str, answers: Sequence[str]) -> GradedAnswer:
    """Judge by exact string match, ignoring surrounding white space."""
    return _exact_match(text.strip(), [answer.strip() for answer in answers])


_WHOLE_NUMBER = re.compile(r"(?P<digits>-?\d+)(?P<fraction>(\.0)?)")


def _reply(text: str, answers: Sequence[str]) -> GradedAnswer:
    """Judge a chat reply by exact match, and add ``word_f1`` for partial credit.

    ``word_f1`` is the word-level F1 score of the judge ``text``. A whole number may be written as 1 or 1.0,
    since pandas turns a column of integers with a gap into floats.

    >>> _reply("1", ["1.0"]).scores["exact_match"]
    1.0
    """
    number = _WHOLE_NUMBER.fullmatch(text.strip())
    expected = _WHOLE_NUMBER.fullmatch(answers[0].strip()) if len(answers) == 1 else None
    if number and expected:
        text = number["digits"] + expected["fraction"]
    exact = _exact(text, answers)
    return replace(exact, scores={**exact.scores, "word_f1": _text(text, answers).scores["f1"]})


_FENCED = re.compile(r"```(?:json)?(.*)```", re.DOTALL | re.IGNORECASE)


def _json(text: str, answers: Sequence[str]) -> GradedAnswer:
    """Judge JSON by its value: white space, the order of keys and a code fence around it are ignored."""
    return _exact_match(read_json(text), [read_json(answer) for answer in answers])


def read_json(text: str) -> str | None:
    """Return a canonical form of a JSON text that depends only on its value, or None for invalid JSON.

    >>> read_json('{"b":2.0, "a":true}')
    '{"a": true, "b": 2}'
    """
    fenced = _FENCED.fullmatch(text.strip())
    try:
        return dump_value(json.loads(fenced[1] if fenced else text, parse_float=_read_decimal))
    except (ValueError, RecursionError):
        return None


def _read_decimal(text: str) -> float:
    value = float(text)
    return int(value) if value.is_integer() else value


def grade_calls(reply: Reply, expected: Sequence[ToolCall], tools: Tools = ()) -> GradedAnswer:
    """Judge the tool calls of a reply. If no call is expected, any plain-text answer is right.

    The score ``call_match`` follows the rules in ``tool_calls``. ``call_exact_match`` also needs identical
    values, and ``call_name_match`` only the same function names. Unlike in BFCL, an empty reply or a
    malformed call is never right. Otherwise a broken model would score on all rows that expect no call.
    """
    calls = reply.message.tool_calls
    # A format fault makes the reply unusable. It is "" for a well-formed reply.
    is_empty = not calls and not reply.message.content.strip()
    format_fault = next(iter(reply.problems), "empty_reply" if is_empty else "")
    remark = format_fault or find_mismatch(calls, expected, tools)
    is_right = not remark
    extracted = None if format_fault else dump_calls(calls)
    is_exact = is_right and read_json(extracted or "") == read_json(dump_calls(expected))
    has_same_names = sorted(call.name for call in calls) == sorted(call.name for call in expected)
    scores = {
        "call_match": float(is_right),
        "call_exact_match": float(is_exact),
        "call_name_match": float(has_same_names and not format_fault),
    }
    return GradedAnswer(extracted=extracted, right=is_right, scores=scores, remark=remark)


# A capital letter that stands alone, and so may name a choice.
_CHOICE = r"""
    (?<![^\W_]) (?<!\w['’-])
    (?! I \s+ (?!is\b|because\b) [a-z] )    # the pronoun
    [A-Z] (?!['’-]?[^\W_])
"""
# At the start of a sentence, "A" is an article, unless one of these words follows it.
_AFTER_CHOICE = "is|was|and|or|because|since|as|seems|would|should|must|has|fits"
_ARTICLE = re.compile(rf"(^|[.!?:\n])[ *_]*A +(?!(?:{_AFTER_CHOICE})\b)(?=[a-z0-9])")
_LETTER = re.compile(_CHOICE, re.VERBOSE)
# A choice that follows "answer is", "answer:" or `\boxed`.
_ANNOUNCED = re.compile(
    r"(?: (?i:answer) [*_]* (?: \s+is:? | \s*: ) | \\boxed )"
    rf"(?: [\s*_$(\[{{] | \\text\w* | (?i:option) )* ({_CHOICE})",
    re.VERBOSE,
)


def _letter(text: str, answers: Sequence[str]) -> GradedAnswer:
    """Judge a multiple-choice answer by its letter.

    The answer is the last letter that is boxed or follows "answer is", or else the first standalone capital
    letter. The pronoun "I" and the article "A" do not count.
    """
    return _exact_match(_chosen_letter(text), [_chosen_letter(answer) for answer in answers])


def _chosen_letter(text: str) -> str | None:
    text = _ARTICLE.sub(r"\1 a ", text)  # lower-case the article "A", so that it is not taken for a choice
    announced: list[str] = _ANNOUNCED.findall(text)
    if announced:
        return announced[-1]
    standalone: list[str] = _LETTER.findall(text)
    return standalone[0] if standalone else None


def _boxed(text: str, answers: Sequence[str]) -> GradedAnswer:
    r"""Judge the content of the last ``\boxed{…}`` by its value, as for MATH (arXiv 2103.03874).

    ``answers`` holds accepted answers, or whole solutions that contain a boxed answer.
    """
    return _by_value(last_boxed(text), answers)


_WORD = re.compile(r"(?<![\\\w])[^\W\d_]{2,}")
"""A word of two or more letters that is not a LaTeX command."""
_MAX_WORDS_OF_VALUE = 2


def read_accepted(name: str, solution: str) -> str | None:
    """Return the part of a reference solution that the judge ``name`` can use as the accepted answer.

    Returns None if the judge could never find a reply right against this solution.

    >>> read_accepted("number", "3 + 4 makes 7."), read_accepted("boxed", "3 + 4 makes 7 in all.")
    ('7', None)
    """
    if name == "letter" and _chosen_letter(solution) is None:
        return None
    if name == "json" and read_json(solution) is None:
        return None
    if name not in ("number", "boxed"):
        return solution
    has_marked_result = last_boxed(solution) or "#### " in solution
    if has_marked_result:
        return solution
    # Otherwise the solution is either a bare value, or prose from which only `number` can take the result.
    num_words = len(_WORD.findall(solution))
    if name == "boxed":
        return solution if num_words <= _MAX_WORDS_OF_VALUE else None
    return _last_number(solution) if num_words or "=" in solution else solution


_BRACES = re.compile(r"\\.|[{}]", re.DOTALL)


def last_boxed(text: str) -> str | None:
    r"""Return the content of the last ``\boxed``, or None if there is none or it is not closed.

    >>> last_boxed(r"\boxed{1} or \boxed{\frac{1}{2}}")
    '\\frac{1}{2}'
    """
    _, box, rest = text.rpartition(r"\boxed")
    rest = rest.lstrip()
    if not box:
        return None
    if not rest.startswith("{"):  # without braces, the box ends with the formula
        return rest.partition("$")[0].strip() or None
    depth = 0
    for brace in _BRACES.finditer(rest):
        depth += {"{": 1, "}": -1}.get(brace[0], 0)
        if depth == 0:
            return rest[1 : brace.start()]
    return None


JUDGES: Mapping[str, Judge] = MappingProxyType(
    {
        "number": _number,
        "text": _text,
        "exact": _exact,
        "letter": _letter,
        "boxed": _boxed,
        "json": _json,
        REPLY: _reply,
    }
)
"""The judges by name. The judge ``PYTHON`` is not listed, because it needs a sandbox."""


def check_judge(name: str, sandbox: Sandbox | None = None) -> None:
    """Check that a judge can be used, before any answer is generated.

    Raises:
        ConfigError: the judge is unknown, or it runs programs and the sandbox is disabled.
        MissingExtraError: the judge needs math-verify, which is not installed.
    """
    if name == "boxed":
        check_installed()
    elif name == PYTHON:
        (sandbox or Sandbox(SandboxConfig())).check_allowed()
    elif name not in JUDGES:
        raise ConfigError("unknown judge", where="judge", expected=", ".join([*JUDGES, PYTHON]), got=name)


def judge(
    problems: Sequence[Problem],
    written: Sequence[str],
    sandbox: Sandbox | None = None,
    *,
    is_chat: bool = False,
) -> list[GradedAnswer]:
    """Grade generated answers, and return the grades in the same order. Programs run in parallel.

    ``written`` has one generation per problem, without its stop sequence. Reasoning is not judged. With
    ``is_chat``, a program is taken from the answer's code blocks. Otherwise the answer continues the query.

    Raises:
        ConfigError: a judge is unknown, or programs are not allowed to run or cannot run here.
        InputError: the tests of a program are in no known format.
    """
    for name in {problem.judge for problem in problems}:
        check_judge(name, sandbox)
    answers = [final_answer(text) for text in written]  # without the reasoning
    pairs = list(zip(problems, answers, strict=True))
    # Run all programs first, so that they run in parallel. Their results keep the order of the problems.
    program_pairs = [(problem, answer) for problem, answer in pairs if problem.judge == PYTHON]
    program_results = iter(_run_programs(program_pairs, sandbox, is_chat))

    grades = []
    for (problem, answer), full_text in zip(pairs, written, strict=True):
        if problem.judge == PYTHON:
            grade = _grade_program(next(program_results))
        else:
            grade = JUDGES[problem.judge](answer, problem.answers)
        is_only_reasoning = full_text.strip() and not answer.strip()
        grades.append(replace(grade, remark=ONLY_REASONING) if is_only_reasoning else grade)
    return grades


def _run_programs(
    pairs: Sequence[tuple[Problem, str]], sandbox: Sandbox | None, is_chat: bool
) -> list[ProgramResult | None]:
    """Run the program in each answer against its tests. An answer without a program gives None."""
    tests_by_source: dict[tuple[str, ...], Tests] = {}  # the samples of one problem share their parsed tests
    programs = []
    for problem, text in pairs:
        source = tuple(problem.answers)
        if source not in tests_by_source:
            tests_by_source[source] = _read_problem_tests(problem)
        tests = tests_by_source[source]
        programs.append((_find_program(problem.query, text, tests, is_chat), tests))
    runnable = [(program, tests) for program, tests in programs if program is not None]
    results = iter(run_tests(runnable, sandbox) if sandbox and runnable else ())
    return [None if program is None else next(results) for program, _ in programs]


def _read_problem_tests(problem: Problem) -> Tests:
    try:
        tests = read_tests(problem.answers[0] if len(problem.answers) == 1 else problem.answers)
        if isinstance(tests, Pairs) and not tests.inputs:
            raise ValueError("no inputs")
        if isinstance(tests, Script) and not tests.code.strip():
            raise ValueError("an empty text, which every program passes")
    except ValueError as error:
        raise InputError(
            "the answers of a coding problem are not valid tests",
            where=f"task {problem.task}, item {problem.id}",
            expected=LAYOUTS,
            got=str(error),
        ) from error
    return tests


def _find_program(query: str, answer: str, tests: Tests, is_chat: bool) -> str | None:
    """Return a chat model's code, or the query with its continuation, as in HumanEval (arXiv 2107.03374)."""
    if is_chat:
        is_script = isinstance(tests, Pairs) and not tests.fn_name
        return chat_script(answer) if is_script else chat_program(query, answer)
    if isinstance(tests, Pairs) and not parse_code(query + answer):  # the query is prose, not code
        return answer
    return query + answer


def _grade_program(result: ProgramResult | None) -> GradedAnswer:
    if result is None:
        return GradedAnswer(extracted=None, right=False, scores={"passed": 0.0}, remark=NO_CODE)
    if result.outcome == "refused":
        raise refusal_error(result)
    passed = result.outcome == "passed"
    remark = "" if passed else ": ".join(filter(None, [result.outcome, result.error]))
    return GradedAnswer(extracted=None, right=passed, scores={"passed": float(passed)}, remark=remark)


def pass_at_k(num_samples: int, num_right: int, k: int) -> float:
    """Unbiased estimate of pass@k from n samples of which c are correct: 1 - C(n - c, k) / C(n, k).

    Chen et al. (2021), arXiv 2107.03374, section 2.1; exact up to the final rounding.

    Raises:
        InputError: there are fewer than k samples.

    >>> pass_at_k(4, 1, 2)
    0.5
    """
    if not 0 < k <= num_samples:
        raise InputError(
            "too few samples for pass@k",
            where=f"k = {k}",
            expected="k of 1 or more, and at least k samples",
            got=f"{num_samples} samples",
        )
    return float(1 - Fraction(math.comb(num_samples - num_right, k), math.comb(num_samples, k)))


def majority_at_n(extracted: Sequence[str | None], judged: Sequence[float]) -> float:
    """Return the score of the most frequent answer. A tie goes to the first (arXiv 2203.11171).

    Args:
        extracted: the answer of each sample. None does not vote.
        judged: the score of each sample.

    >>> majority_at_n(["7", "8", None, "8"], [1.0, 0.0, 0.0, 0.0])
    0.0
    """
    votes = Counter(answer for answer in extracted if answer is not None)
    if not votes:
        return 0.0
    [(winner, _)] = votes.most_common(1)  # Counter keeps insertion order
    return judged[extracted.index(winner)]


def sample_metrics(samples: Sequence[GradedAnswer], ks: Sequence[int] = (1,)) -> dict[str, float]:
    """Return the metrics of one problem, given the grades of its samples.

    The metrics are the mean of each score, ``pass_at_<k>`` for every k, and ``majority_at_<n>`` if there are
    answers to vote on.

    Raises:
        InputError: a k is larger than the number of samples.
    """
    num_samples = len(samples)
    scores = {
        name: math.fsum(sample.scores[name] for sample in samples) / num_samples for name in samples[0].scores
    }
    num_right = sum(sample.right for sample in samples)
    scores |= {f"pass_at_{k}": pass_at_k(num_samples, num_right, k) for k in ks}
    extracted = [sample.extracted for sample in samples]
    if any(answer is not None for answer in extracted):
        scores[f"majority_at_{num_samples}"] = majority_at_n(
            extracted, [float(sample.right) for sample in samples]
        )
    return scores
