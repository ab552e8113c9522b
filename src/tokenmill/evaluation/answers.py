r"""Rule-based judges of generated answers, and metrics over several samples of a problem.

    problem, generation ──judge──▶ GradedAnswer: extracted answer, correctness, scores
                                        │ × n samples
                                        ▼
                                     sample_metrics: means, pass@k, majority@n

A judge is a pure function of the text and the accepted answers, named in ``JUDGES``. The judge ``python``
executes generated code, so it needs an enabled sandbox.

>>> JUDGES["letter"]("Answer: (B)", ["B"]).right
True
>>> JUDGES["boxed"](r"so $x = \boxed{\frac{1}{2}}$.", ["0.5"]).extracted
'1/2'
"""

import math
import re
import string
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from fractions import Fraction
from types import MappingProxyType

from tokenmill.errors import ConfigError, InputError
from tokenmill.evaluation.sandbox import ProgramResult, Sandbox, SandboxConfig
from tokenmill.evaluation.tasks.items import Problem

PYTHON = "python"
"""Judge that runs a generated program and its tests."""


@dataclass(frozen=True, kw_only=True)
class GradedAnswer:
    """A judge's result for one generated answer."""

    extracted: str | None
    """Normalised answer, for comparison and voting; None if none could be extracted."""
    right: bool
    """Whether that answer is an accepted one."""
    scores: Mapping[str, float]
    """Name of a score -> value from 0 to 1."""
    remark: str = ""
    """Failure reason of a program."""


Judge = Callable[[str, Sequence[str]], GradedAnswer]


def _exact_match(extracted: str | None, accepted: Sequence[str | None]) -> GradedAnswer:
    right = extracted is not None and extracted in accepted
    return GradedAnswer(extracted=extracted, right=right, scores={"exact_match": float(right)})


# GSM8K: Cobbe et al. (2021), arXiv 2110.14168; extraction as in lm-evaluation-harness 0.4.13, task gsm8k.
_STRICT = re.compile(r"#### (-?[0-9.,]+)")
_FLEXIBLE = re.compile(r"-?[$0-9.,]{2,}|-?[0-9]+")


def _number(text: str, answers: Sequence[str]) -> GradedAnswer:
    """Judge a solution that ends in a number, as GSM8K's do (arXiv 2110.14168).

    ``exact_match_strict`` is lm-evaluation-harness's ``exact_match,strict-match``: the first number after
    ``####``. ``exact_match_flexible`` is its ``exact_match,flexible-extract``: the last number of the text,
    which is also the extracted answer. Commas, dollars and one last full stop are ignored; 72.0 is not 72.

    ``answers`` holds accepted numbers, or whole solutions that end in ``#### number``.
    """
    accepted = {_normalise_number(answer.strip()) for answer in answers}
    strict, numbers = _STRICT.search(text), _FLEXIBLE.findall(text)
    last = (_normalise_number(numbers[-1]) or None) if numbers else None
    first = _normalise_number(strict[1]) if strict else None
    return GradedAnswer(
        extracted=last,
        right=last in accepted,
        scores={
            "exact_match_strict": float(first in accepted),
            "exact_match_flexible": float(last in accepted),
        },
    )


def _normalise_number(text: str) -> str:
    return text.replace(",", "").replace("$", "").rpartition("#### ")[2].removesuffix(".")


_PUNCTUATION = str.maketrans("", "", string.punctuation)
_ARTICLES = re.compile(r"\b(a|an|the)\b")


def _text(text: str, answers: Sequence[str]) -> GradedAnswer:
    """Judge a short text by exact match and by F1 over its words, as SQuAD does (arXiv 1606.05250, 6.1).

    Case, punctuation, articles and white space are ignored; the best of the accepted answers counts.
    """
    predicted, accepted = _normalise_text(text), [_normalise_text(answer) for answer in answers]
    exact = _exact_match(predicted, accepted)
    overlap = max(_f1(predicted.split(), answer.split()) for answer in accepted)
    return GradedAnswer(extracted=predicted, right=exact.right, scores={**exact.scores, "f1": overlap})


def _normalise_text(text: str) -> str:
    return " ".join(_ARTICLES.sub(" ", text.lower().translate(_PUNCTUATION)).split())


def _f1(predicted: Sequence[str], expected: Sequence[str]) -> float:
    """Harmonic mean of precision and recall; of two empty answers 1, as in SQuAD 2.0 (arXiv 1806.03822)."""
    if not predicted or not expected:
        return float(predicted == expected)
    return 2 * (Counter(predicted) & Counter(expected)).total() / (len(predicted) + len(expected))


def _exact(text: str, answers: Sequence[str]) -> GradedAnswer:
    """Judge by exact string match, ignoring surrounding white space."""
    return _exact_match(text.strip(), [answer.strip() for answer in answers])


_LETTER = re.compile(r"(?<![^\W_])(?<![\w]['’-])[A-Z](?!['’-]?[^\W_])")


def _letter(text: str, answers: Sequence[str]) -> GradedAnswer:
    """Judge the first standalone capital letter; the words "I" and "A" therefore count as answers."""
    return _exact_match(_first_letter(text), [_first_letter(answer) for answer in answers])


def _first_letter(text: str) -> str | None:
    match = _LETTER.search(text)
    return match[0] if match else None


def _boxed(text: str, answers: Sequence[str]) -> GradedAnswer:
    r"""Judge the content of the last ``\boxed{…}``, as for MATH (arXiv 2103.03874).

    Numbers are compared by value, anything else as LaTeX without formatting commands and units. ``answers``
    holds accepted answers, or whole solutions that box one.
    """
    boxed = last_boxed(text)
    accepted = [last_boxed(answer) if r"\boxed" in answer else answer for answer in answers]
    return _exact_match(
        None if boxed is None else _normalise_latex(boxed),
        [_normalise_latex(answer) for answer in accepted if answer is not None],
    )


_BRACES = re.compile(r"\\.|[{}]", re.DOTALL)


def last_boxed(text: str) -> str | None:
    r"""Content of the last ``\boxed``; None if there is none, or if it is not closed.

    >>> last_boxed(r"\boxed{1} or \boxed{\frac{1}{2}}")
    '\\frac{1}{2}'
    """
    _, box, rest = text.rpartition(r"\boxed")
    rest = rest.lstrip()
    if not box or not rest.startswith("{"):
        return rest.partition("$")[0].strip() or None if box else None
    depth = 0
    for brace in _BRACES.finditer(rest):
        depth += {"{": 1, "}": -1}.get(brace[0], 0)
        if depth == 0:
            return rest[1 : brace.start()]
    return None


_LATEX_RULES = tuple(
    (re.compile(pattern), replacement)
    for pattern, replacement in (
        (r"(\S)\s*\\(?:text|mbox|mathrm)\s*\{\s[^{}]*\}\s*+(?:\^\{?\d\}?)?\s*+$", r"\1"),  # 5\text{ cm}^2
        (r"\\(?:text|textbf|mbox|mathrm|mathbf)\s*\{([^{}]*)\}", r"\1"),
        (r"\\(?:left|right)(?![A-Za-z])", ""),
        (r"\^\s*(?:\\circ|\{\s*\\circ\s*\})", ""),
        (r"(\\\\)|\\[$%!,;: ]|[$%~\s]", r"\1"),  # space and signs; the end of a matrix's row stays
        (r"\\[dt]frac", r"\\frac"),
        (r"\\frac([^{\\])", r"\\frac{\1}"),
        (r"(\\frac\{[^{}]*\})([^{\\])", r"\1{\2}"),
        (r"\\sqrt([^{\[\\])", r"\\sqrt{\1}"),
        (r"^[^=]{1,2}=(?=[^=]+$)", ""),  # x=5
        (r"(?<![0-9])\.(?=[0-9])", "0."),
        (r"\.$", ""),
        (r"^(-?)\\frac\{([0-9]+)\}\{([0-9]+)\}$", r"\1\2/\3"),
    )
)
_THOUSANDS = re.compile(r"-?[0-9]{1,3}(?:(?:,|\{,\})[0-9]{3})+(?:\.[0-9]+)?")
_VALUE = re.compile(r"-?[0-9]{1,99}(?:\.[0-9]{1,99}|/0*[1-9][0-9]{0,98})?")


def _normalise_latex(text: str) -> str:
    for pattern, replacement in _LATEX_RULES:
        text = pattern.sub(replacement, text)
    if _THOUSANDS.fullmatch(text):
        text = re.sub("[{,}]", "", text)
    return str(Fraction(text)) if _VALUE.fullmatch(text) else text


JUDGES: Mapping[str, Judge] = MappingProxyType(
    {"number": _number, "text": _text, "exact": _exact, "letter": _letter, "boxed": _boxed}
)
"""Name -> judge; ``PYTHON`` is handled separately."""


def check_judge(name: str, sandbox: Sandbox | None = None) -> None:
    """Validate a judge before any answer is generated.

    Raises:
        ConfigError: the judge is unknown, or it runs programs and the sandbox is disabled.
    """
    if name == PYTHON:
        (sandbox or Sandbox(SandboxConfig())).check_allowed()
    elif name not in JUDGES:
        raise ConfigError("unknown judge", where="judge", expected=", ".join([*JUDGES, PYTHON]), got=name)


def judge(
    problems: Sequence[Problem], written: Sequence[str], sandbox: Sandbox | None = None
) -> list[GradedAnswer]:
    """Judge generated answers, in order; programs run in parallel.

    ``written`` has one generation per problem, without its stop sequence.

    Raises:
        ConfigError: a judge is unknown, or programs are not allowed to run or cannot.
    """
    for name in {problem.judge for problem in problems}:
        check_judge(name, sandbox)
    pairs = list(zip(problems, written, strict=True))
    programs = [program_of(problem, text) for problem, text in pairs if problem.judge == PYTHON]
    results = iter(sandbox.run_many(programs) if sandbox and programs else ())
    return [
        _grade_program(next(results))
        if problem.judge == PYTHON
        else JUDGES[problem.judge](text, problem.answers)
        for problem, text in pairs
    ]


def program_of(problem: Problem, written: str) -> str:
    """Test program: query, generation, then the tests in ``answers[0]``, as HumanEval (arXiv 2107.03374)."""
    return f"{problem.query}{written}\n{problem.answers[0]}"


def _grade_program(result: ProgramResult) -> GradedAnswer:
    if result.outcome == "refused":
        raise ConfigError(
            "a program cannot be run",
            where="sandbox",
            got=result.error,
            fix="set isolation: best; if root runs this, install Python where every user can start it",
        )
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
            expected="1 or more, and as many samples at least",
            got=f"{num_samples} samples",
        )
    return float(1 - Fraction(math.comb(num_samples - num_right, k), math.comb(num_samples, k)))


def majority_at_n(extracted: Sequence[str | None], judged: Sequence[float]) -> float:
    """Score of the most frequent answer; ties go to the first (arXiv 2203.11171).

    Args:
        extracted: answer of each sample; None has no vote.
        judged: score of each.

    >>> majority_at_n(["7", "8", None, "8"], [1.0, 0.0, 0.0, 0.0])
    0.0
    """
    votes = Counter(answer for answer in extracted if answer is not None)
    if not votes:
        return 0.0
    [(winner, _)] = votes.most_common(1)  # Counter keeps insertion order
    return judged[extracted.index(winner)]


def sample_metrics(samples: Sequence[GradedAnswer], ks: Sequence[int] = (1,)) -> dict[str, float]:
    """Metrics of a problem over one or more samples.

    Means of all scores, ``pass_at_<k>`` for every k, and ``majority_at_<n>`` if there are answers to vote on.

    Raises:
        InputError: a k is larger than the number of samples.
    """
    num = len(samples)
    scores = {name: math.fsum(sample.scores[name] for sample in samples) / num for name in samples[0].scores}
    num_right = sum(sample.right for sample in samples)
    scores |= {f"pass_at_{k}": pass_at_k(num, num_right, k) for k in ks}
    extracted = [sample.extracted for sample in samples]
    if any(answer is not None for answer in extracted):
        scores[f"majority_at_{num}"] = majority_at_n(extracted, [float(sample.right) for sample in samples])
    return scores
