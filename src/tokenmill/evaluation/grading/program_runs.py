"""Run a generated program against its tests, so that it cannot read the expected results.

``answers`` calls ``run_tests`` for the judge ``python``. There are three kinds of tests:

- Input/output pairs: each input runs in its own sandbox, and the output is compared outside.
- Assertions: one sandbox computes the values that need the program. A second sandbox, without the
  program, checks the assertions on those values.
- A script: the program and the tests share one interpreter, as in HumanEval, so nothing is hidden.
"""

import ast
import builtins
import functools
import json
import math
from collections import deque
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from decimal import Decimal, InvalidOperation
from pathlib import Path
from typing import Any

from tokenmill.base.internals import require_internal
from tokenmill.evaluation.grading import program_driver
from tokenmill.evaluation.grading.program_tests import Assertions, Pairs, Script, Tests, read_call
from tokenmill.evaluation.grading.programs import parse_code
from tokenmill.evaluation.grading.sandbox import ProgramResult, Sandbox

_TOLERANCE = 1e-6
"""Relative and absolute tolerance for an expected number with a decimal point, as usual in contests."""
_KNOWN_NAMES = frozenset({*vars(builtins), "math"})
"""The names that an assertion can use without the program."""


def run_tests(programs: Sequence[tuple[str, Tests]], sandbox: Sandbox) -> list[ProgramResult]:
    """Run each program against its tests, in parallel.

    A program's result is that of its first failing test, or of its last test if all pass.
    """
    # The output of these tests is compared or decoded, so allow it to be as large as a file.
    large_output_sandbox = Sandbox(replace(sandbox.config, output_bytes=sandbox.config.file_bytes))

    def run(pair: tuple[str, Tests]) -> ProgramResult:
        program, tests = pair
        if isinstance(tests, Script):
            return sandbox.run(f"{program}\n{tests.code}")
        if isinstance(tests, Assertions):
            return replace(_run_assertions(program, tests, large_output_sandbox), output="")
        return replace(_run_pairs(program, tests, large_output_sandbox), output="")

    with ThreadPoolExecutor(sandbox.config.num_workers) as pool:
        return list(pool.map(run, programs))


@functools.cache
def _read_driver() -> str:
    # The driver uses this private function. Check for it here, because an error inside the sandbox would
    # count as a wrong answer.
    require_internal("atexit._run_exitfuncs", "tests of generated programs")
    return Path(program_driver.__file__).read_text(encoding="utf-8")


def _drive(sandbox: Sandbox, function: str, *arguments: Any) -> ProgramResult:
    """Call a function of ``program_driver`` in the sandbox, with plain values."""
    # The arguments are passed as their repr, in which a float may appear as the name `inf` or `nan`.
    return sandbox.run(f"{_read_driver()}\ninf, nan = float('inf'), float('nan')\n{function}(*{arguments!a})")


def _run_pairs(program: str, tests: Pairs, sandbox: Sandbox) -> ProgramResult:
    """Run the input/output tests in order, each in its own sandbox, until one fails."""
    for number, (test_input, expected) in enumerate(zip(tests.inputs, tests.outputs, strict=True), start=1):
        if tests.fn_name:
            arguments, accepted_results = read_call(test_input, expected)
            result = _drive(sandbox, "call_function", program, tests.fn_name, arguments)
            is_right = _is_among(result.output, accepted_results)
        else:
            result = _drive(sandbox, "run_with_input", program, test_input)
            is_right = _is_same_text(result.output, expected)
        if result.outcome != "passed":
            return result
        if not is_right:
            return replace(result, outcome="failed", error=f"wrong output in test {number}")
    return result


def _is_same_text(output: str, expected: str) -> bool:
    """Compare two outputs line by line and word by word. Numbers with a decimal point compare by value."""
    if _count_words_by_line(output) != _count_words_by_line(expected):
        return False
    return all(map(_is_same_word, output.split(), expected.split()))


def _count_words_by_line(text: str) -> list[int]:
    return [len(line.split()) for line in text.strip().split("\n")]


def _is_same_word(word: str, expected: str) -> bool:
    if word == expected:
        return True
    if "." not in word + expected:  # integers must match as text: 007 is not 7
        return False
    try:
        if "." in expected:
            return _is_same_value(float(word), float(expected))
        return Decimal(word) == Decimal(expected)  # an expected integer has no tolerance, but 7.0 is 7
    except (ValueError, InvalidOperation):
        return False


def _is_among(output: str, results: Sequence[Any]) -> bool:
    """Return whether the value that a program printed equals one of the accepted ``results``."""
    try:
        value = program_driver.decode(json.loads(output))
        return any(_is_same_value(value, result) for result in results)
    except (ValueError, TypeError, LookupError, ArithmeticError, RecursionError):  # untrusted output
        return False


def _is_same_value(value: Any, expected: Any) -> bool:
    """Compare a result with an expected JSON value, which has no tuples and only string keys."""
    if isinstance(expected, list):
        has_same_shape = isinstance(value, list | tuple | deque) and len(value) == len(expected)
        return has_same_shape and all(map(_is_same_value, value, expected))
    if isinstance(expected, dict) and isinstance(value, dict):
        by_json_key = {key if isinstance(key, str) else json.dumps(key): item for key, item in value.items()}
        if by_json_key.keys() != expected.keys():
            return False
        return all(_is_same_value(item, expected[key]) for key, item in by_json_key.items())
    if isinstance(expected, float) and isinstance(value, int | float):
        return math.isclose(value, expected, rel_tol=_TOLERANCE, abs_tol=_TOLERANCE)
    return bool(value == expected)


def _run_assertions(program: str, tests: Assertions, sandbox: Sandbox) -> ProgramResult:
    """Evaluate the parts of the assertions that need the program, then check them in a second sandbox."""
    tree = parse_code("\n".join(tests.assertions))
    assert tree is not None
    expressions: list[str] = []
    checks = []
    for statement in tree.body:
        assert isinstance(statement, ast.Assert)
        condition = _extract_program_parts(statement.test, _find_program_names(statement.test), expressions)
        checks.append(f"assert {ast.unparse(condition)}")
    result = _drive(sandbox, "evaluate_expressions", program, tests.setup, expressions)
    if result.outcome != "passed":
        return result
    return _drive(sandbox, "check_assertions", "\n".join(checks), result.output)


def _find_program_names(condition: ast.expr) -> set[str]:
    """Return the names in a condition that the program or the setup must define."""
    names = [node.id for node in ast.walk(condition) if isinstance(node, ast.Name)]
    unknown = set(names) - _KNOWN_NAMES
    if unknown:
        return unknown
    # MBPP also asks for functions that have the name of a built-in, such as sum. Take the first name.
    builtin_names = [name for name in names if name != "math"]
    return set(builtin_names[:1])


def _extract_program_parts(node: ast.expr, program_names: set[str], expressions: list[str]) -> ast.expr:
    """Replace the parts of a condition that need the program with references to precomputed values.

    The source of each replaced part is appended to ``expressions``. Comparisons with expected values stay in
    the returned condition, where the program cannot see them. For example, ``f(2) == 4`` becomes
    ``_values[0] == 4``, and ``f(2)`` is appended.
    """

    def needs_program(part: ast.expr) -> bool:
        return any(isinstance(child, ast.Name) and child.id in program_names for child in ast.walk(part))

    def extract(part: ast.expr) -> ast.expr:
        return _extract_program_parts(part, program_names, expressions)

    if not needs_program(node):
        return node
    rewritten: ast.expr
    match node:
        # f(x) == 4, where at least one side does not need the program
        case ast.Compare(left, operators, comparators) if not all(map(needs_program, [left, *comparators])):
            rewritten = ast.Compare(extract(left), operators, list(map(extract, comparators)))
        # a and b, a or b
        case ast.BoolOp(operator, values):
            rewritten = ast.BoolOp(operator, list(map(extract, values)))
        # not a
        case ast.UnaryOp(ast.Not(), operand):
            rewritten = ast.UnaryOp(ast.Not(), extract(operand))
        # math.isclose(f(x), 0.5)
        case ast.Call(ast.Attribute(ast.Name("math"), "isclose") as function, arguments, keywords):
            rewritten = ast.Call(function, list(map(extract, arguments)), keywords)
        # abs(f(x) - 0.5)
        case ast.Call(ast.Name("abs") as function, [ast.BinOp(left, ast.Sub(), right)], []):
            rewritten = ast.Call(function, [ast.BinOp(extract(left), ast.Sub(), extract(right))], [])
        # Anything else is evaluated as a whole, together with the program.
        case _:
            rewritten = ast.Subscript(ast.Name(program_driver.VALUES), ast.Constant(len(expressions)))
            expressions.append(ast.unparse(node))
    return rewritten
