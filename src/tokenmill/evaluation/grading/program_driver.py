"""Run a generated program on the input of a test, inside the sandbox.

``program_runs`` sends the source of this file to the sandbox, followed by one function call, so it may import
only the standard library. A sandbox never gets a program and an expected output together. Results leave the
sandbox as JSON, so a program cannot cheat with an object that claims to equal everything.
"""

import atexit
import builtins
import json
import numbers
import os
import sys
import threading
import types
from collections import deque
from collections.abc import Mapping, Sequence
from fractions import Fraction
from typing import Any

VALUES = "_values"
"""Name of the list of program results that the assertions in ``check_assertions`` refer to."""
_MODULES = (
    *("string", "re", "datetime", "collections", "heapq", "bisect", "copy", "math", "random", "statistics"),
    *("itertools", "functools", "operator", "io", "sys", "json"),
)
"""LiveCodeBench and APPS let a program use these and ``typing`` without an import."""
_RECURSION_LIMIT = 50_000  # as in LiveCodeBench
_COLLECTIONS: Mapping[str, Any] = {
    kind.__name__: kind for kind in (list, tuple, set, frozenset, deque, bytes)
}


def encode(value: Any) -> Any:
    """Convert a value to JSON-compatible data, tagged with its type.

    An object of an unknown type keeps only its truth value.
    """
    if value is None or isinstance(value, bool | int | float | str):
        return value
    if isinstance(value, Mapping):
        return ["dict", [encode(pair) for pair in value.items()]]
    for name, kind in _COLLECTIONS.items():
        if isinstance(value, kind):
            return [name, [encode(item) for item in value]]
    if hasattr(value, "tolist"):  # arrays and numbers of numpy
        return encode(value.tolist())
    return _encode_other(value)


def _encode_other(value: Any) -> list[Any]:
    """Encode a complex number, a range or a fraction. Any other object keeps only its truth value."""
    if isinstance(value, complex):
        return ["complex", [value.real, value.imag]]
    if isinstance(value, range):
        return ["range", [value.start, value.stop, value.step]]
    if isinstance(value, numbers.Number) and hasattr(value, "as_integer_ratio"):
        return ["fraction", list(value.as_integer_ratio())]
    return ["object", [bool(value)]]


class _Unknown:
    """A placeholder for an object of unknown type. It has a truth value, and equals no other value."""

    def __init__(self, truth: object) -> None:
        self._truth = bool(truth)

    def __bool__(self) -> bool:
        return self._truth


def decode(value: Any) -> Any:
    """Rebuild a value from the output of ``encode``."""
    if not isinstance(value, list):
        return value
    name = value[0]
    parts = [decode(part) for part in value[1]]
    if name == "dict":
        return dict(parts)
    if name == "bytes":
        return bytes(parts)
    if name in _COLLECTIONS:
        return _COLLECTIONS[name](parts)
    if name == "fraction":
        return Fraction(int(parts[0]), int(parts[1]))
    return {"complex": complex, "range": range, "object": _Unknown}[name](*parts)


def run_with_input(program: str, text: str) -> None:
    """Run a program as a script with ``text`` on its standard input. Only its standard output is kept."""
    with open("input", "w", encoding="utf-8", errors="replace") as file:
        file.write(text)
    os.dup2(os.open("input", os.O_RDONLY), 0)
    _silence(2)
    try:
        _execute(program, _new_scope("__main__", has_modules=True))
    except SystemExit as error:
        if error.code:
            raise
    for thread in threading.enumerate():  # some solutions run in a thread to get a deeper stack
        if thread is not threading.current_thread() and not thread.daemon:
            thread.join()
    atexit._run_exitfuncs()


def call_function(program: str, name: str, arguments: Sequence[Any]) -> None:
    """Call the function ``name`` of a program or of its class ``Solution``, and print the result."""
    output = _silence(1)
    _silence(2)
    scope = _new_scope("solution", has_modules=True)
    _execute(program, scope)
    if hasattr(scope.get("Solution"), name):
        function = getattr(scope["Solution"](), name)
    elif name in scope:
        function = scope[name]
    else:
        raise NameError(f"the program has no function {name}")
    _write(output, encode(function(*arguments)))


def evaluate_expressions(program: str, setup: str, expressions: Sequence[str]) -> None:
    """Run a program and the setup code of its tests, and print the values of ``expressions``."""
    output = _silence(1)
    _silence(2)
    scope = _new_scope("solution", has_modules=False)
    _execute(program, scope)
    _execute(setup, scope)
    _write(output, [encode(eval(source, scope)) for source in expressions])  # noqa: S307 - in the sandbox


def check_assertions(assertions: str, output: str) -> None:
    """Run assertions on the values that ``evaluate_expressions`` has printed."""
    sys.set_int_max_str_digits(0)
    scope = {"math": __import__("math"), VALUES: [decode(value) for value in json.loads(output)]}
    _execute(assertions, scope)


def _new_scope(name: str, *, has_modules: bool) -> dict[str, Any]:
    """Create the module in which a program runs. With ``has_modules``, ``_MODULES`` are already imported."""
    module = sys.modules[name] = types.ModuleType(name)
    scope = vars(module)
    scope |= {"exit": sys.exit, "quit": sys.exit, "math": __import__("math")}
    sys.set_int_max_str_digits(0)
    if has_modules:
        sys.setrecursionlimit(_RECURSION_LIMIT)
        imported: dict[str, Any] = {}
        _execute("".join(f"from {module_name} import *\n" for module_name in (*_MODULES, "typing")), imported)
        _execute("from collections import Counter, OrderedDict, ChainMap", imported)  # not those of typing
        _execute(f"import {', '.join(_MODULES)}", imported)
        scope |= {key: value for key, value in imported.items() if not hasattr(builtins, key)}
    return scope


def _execute(code: str, scope: dict[str, Any]) -> None:
    exec(compile(code, "solution", "exec"), scope)  # noqa: S102 - in the sandbox


def _silence(descriptor: int) -> int:
    """Redirect a file descriptor to /dev/null, and return a new descriptor for its original target."""
    original = os.dup(descriptor)
    os.dup2(os.open(os.devnull, os.O_WRONLY), descriptor)
    return original


def _write(descriptor: int, value: Any) -> None:
    """Write ``value`` as JSON to a file descriptor, and close the descriptor."""
    with open(descriptor, "w", encoding="ascii") as file:
        json.dump(value, file)
