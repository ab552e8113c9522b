"""Read the tests of a coding problem, in the formats that published benchmarks use.

    format                                                benchmark        class
    Python code                                           HumanEval        Script
    a list of assertions, test_setup_code, test_imports   MBPP             Assertions
    {inputs, outputs, fn_name}                            APPS, TACO       Pairs
    [{input, output, testtype}], metadata.func_name       LiveCodeBench    Pairs

Each format may also be given as JSON text. A problem stores its tests as one string, which ``tests_as_text``
builds from a column of the data. ``program_runs`` runs the tests.

A ``ValueError`` from this module describes the invalid value, so that callers can show it after "got".

>>> read_tests([{"input": "4", "output": "8"}])
Pairs(inputs=['4'], outputs=['8'], fn_name='')
"""

import ast
import base64
import contextlib
import itertools
import json
import pickletools
import re
import zlib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from tokenmill.evaluation.grading.programs import parse_code

LAYOUTS = "Python code, a list of assertions, a list of {input, output}, or {inputs, outputs, fn_name}"
_PACKED = re.compile(r"eJ[A-Za-z0-9+/]{14,}={0,2}")
"""Matches base64-encoded zlib data, the form in which LiveCodeBench stores its private tests."""
_MAX_UNPACKED_BYTES = 1 << 29
_PICKLE_FRAMING = ("PROTO", "FRAME", "MEMOIZE", "BINPUT", "PUT", "STOP")


@dataclass(frozen=True)
class Script:
    """Test code that runs after the program in the same interpreter, and raises if the program is wrong."""

    code: str


@dataclass(frozen=True)
class Assertions:
    """Tests in the form of ``assert`` statements, with setup code that runs before them."""

    assertions: Sequence[str]
    setup: str = ""


@dataclass(frozen=True)
class Pairs:
    """Tests in the form of inputs and expected outputs.

    Without ``fn_name``, they are texts for standard input and output. With it, they are that function's
    arguments and results. The arguments are a list, or a text with one line of JSON per argument. In the
    second case the result is JSON text too.
    """

    inputs: Sequence[Any]
    outputs: Sequence[Any]
    fn_name: str = ""


Tests = Script | Assertions | Pairs


def tests_as_text(value: Any, row: Mapping[str, Any]) -> str:
    """Convert the tests in a column of ``row`` to the string that a problem stores.

    Returns an empty string if there are no tests.

    Raises:
        ValueError: the value is in none of the known formats.
    """
    tests = read_tests(value, row)
    if isinstance(tests, Script):
        if parse_code(tests.code) is None:
            raise ValueError(f"text that is neither Python nor JSON: {tests.code!r:.100}")
        return tests.code if tests.code.strip() else ""
    if isinstance(tests, Pairs) and not tests.inputs:
        return ""
    return json.dumps(vars(tests))


def read_tests(value: Any, row: Mapping[str, Any] | None = None) -> Tests:
    """Parse the tests in ``value``. Other columns of ``row`` may add setup code or a function name.

    Raises ``ValueError`` if the value is in none of the known formats.
    """
    if isinstance(value, str):
        value = _read_data(value)
    if isinstance(value, str):
        return Script(value)
    if isinstance(value, Mapping) and {"inputs", "outputs"} <= value.keys():
        return _build_pairs(value["inputs"], value["outputs"], value.get("fn_name"))
    if isinstance(value, Mapping) and value.keys() == {"assertions", "setup"}:  # as `tests_as_text` writes it
        return _read_statements(value["assertions"], {"test_setup_code": value["setup"]})
    if isinstance(value, list | tuple):
        items = [item for item in value if item not in (None, "")]
        if all(isinstance(item, str) for item in items):
            return _read_statements(items, row or {})
        if all(isinstance(item, Mapping) and {"input", "output"} <= item.keys() for item in items):
            return _read_cases(items, row or {})
    raise ValueError(f"{type(value).__name__} {value!r:.100}")


def read_call(arguments: Any, result: Any) -> tuple[list[Any], list[Any]]:
    """Return the function arguments of one test, and the results that count as right.

    Raises ``ValueError`` for invalid JSON.
    """
    if isinstance(arguments, str):
        parsed_arguments = [json.loads(line) for line in arguments.split("\n") if line.strip()]
        return parsed_arguments, [json.loads(result) if isinstance(result, str) else result]
    if not isinstance(arguments, list):
        raise ValueError(f"arguments that are neither a list nor lines of JSON: {arguments!r:.100}")
    # APPS wraps most results in a list, but not all, so accept both readings.
    accepted_results = [result]
    if isinstance(result, list) and len(result) == 1:
        accepted_results.append(result[0])
    return [_with_number_keys(argument) for argument in arguments], accepted_results


def _with_number_keys(value: Any) -> Any:
    """Convert dictionary keys back to integers if JSON turned them all into strings, as APPS does."""
    if isinstance(value, dict) and all(re.fullmatch(r"-?[0-9]+", str(key)) for key in value):
        return {int(key): item for key, item in value.items()}
    return value


def _read_data(text: str) -> Any:
    """Parse a text as JSON or as a Python literal, or return it unchanged if it is neither.

    A bare literal is never taken as code, because it would test nothing.
    """
    if _PACKED.fullmatch(text):
        text = _unpack(text)
    with contextlib.suppress(ValueError, RecursionError):
        return json.loads(text)
    tree = parse_code(text)
    if tree and len(tree.body) == 1 and isinstance(tree.body[0], ast.Expr):
        with contextlib.suppress(ValueError, TypeError):
            return ast.literal_eval(tree.body[0].value)
    return text


def _unpack(text: str) -> str:
    """Extract the single string from a compressed pickle, by listing its opcodes without running them."""
    try:
        data = zlib.decompressobj().decompress(base64.b64decode(text), _MAX_UNPACKED_BYTES)
    except zlib.error as error:
        raise ValueError(f"damaged compressed tests: {error}") from error
    opcodes = [(opcode.name, value) for opcode, value, _ in pickletools.genops(data)]
    payload = [(name, value) for name, value in opcodes if name not in _PICKLE_FRAMING]
    is_single_string = len(payload) == 1 and "UNICODE" in payload[0][0]
    if not is_single_string:
        raise ValueError("a pickle that holds something other than one string")
    return str(payload[0][1])


def _read_statements(statements: Sequence[str], row: Mapping[str, Any]) -> Script | Assertions:
    """Read a list of Python statements as ``Assertions`` if they are only imports and asserts.

    Other statements become a ``Script``.
    """
    if not statements:
        return Script("")
    setup = [_as_lines(row[name]) for name in ("test_imports", "test_setup_code") if row.get(name)]
    code = "\n".join(statements)
    tree = parse_code(code)
    # Bare words and literals parse as Python, but test nothing.
    if tree is None or all(isinstance(node, ast.Expr) and not _has_call(node) for node in tree.body):
        raise ValueError(f"a list of texts that are not Python tests: {statements!r:.100}")
    leading_imports = list(itertools.takewhile(_is_import, statements))
    test_statements = list(statements[len(leading_imports) :])
    test_tree = parse_code("\n".join(test_statements))
    if test_tree and test_tree.body and all(isinstance(node, ast.Assert) for node in test_tree.body):
        return Assertions(test_statements, "\n".join([*setup, *leading_imports]))
    return Script("\n".join([*setup, code]))


def _is_import(statement: str) -> bool:
    tree = parse_code(statement)
    return tree is not None and all(isinstance(node, ast.Import | ast.ImportFrom) for node in tree.body)


def _has_call(statement: ast.stmt) -> bool:
    return any(isinstance(node, ast.Call) for node in ast.walk(statement))


def _read_cases(cases: Sequence[Mapping[str, Any]], row: Mapping[str, Any]) -> Pairs:
    """Read LiveCodeBench's list of ``{input, output, testtype}`` cases."""
    test_types = {str(case.get("testtype") or "") for case in cases}
    if len(test_types) > 1 or not test_types <= {"", "stdin", "functional"}:
        raise ValueError(
            f"the testtype {', '.join(sorted(test_types))}, where all must be stdin or all functional"
        )
    function_name = None
    if test_types != {"stdin"}:
        function_name = cases[0].get("fn_name") or _find_function(cases[0]) or _find_function(row)
    if test_types == {"functional"} and not function_name:
        raise ValueError("functional tests in a row without metadata.func_name")
    return _build_pairs([case["input"] for case in cases], [case["output"] for case in cases], function_name)


def _find_function(row: Mapping[str, Any]) -> Any:
    metadata = row.get("metadata")
    if isinstance(metadata, str):
        metadata = _read_data(metadata)
    return metadata.get("func_name") if isinstance(metadata, Mapping) else None


def _build_pairs(inputs: Any, outputs: Any, name: Any) -> Pairs:
    if not (isinstance(inputs, list) and isinstance(outputs, list) and len(inputs) == len(outputs)):
        raise ValueError(
            f"inputs and outputs that are not lists of the same length: {inputs!r:.50}, {outputs!r:.50}"
        )
    if not name:
        return Pairs([_as_lines(text) for text in inputs], [_as_lines(text) for text in outputs])
    if not isinstance(name, str) or not name.isidentifier():
        raise ValueError(f"{name!r:.100} as the name of a function")
    for arguments, result in zip(inputs, outputs, strict=True):
        read_call(arguments, result)  # raises if the test is malformed
    return Pairs(inputs, outputs, name)


def _as_lines(value: Any) -> str:
    if isinstance(value, list) and all(isinstance(line, str) for line in value):
        return "\n".join(value)
    if not isinstance(value, str):
        raise ValueError(f"{type(value).__name__} {value!r:.100} in place of a text or its lines")
    return value
