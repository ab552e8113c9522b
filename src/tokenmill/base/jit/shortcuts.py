"""Make Numba compile our kernels several times as fast, by temporarily replacing some of its internals.

``tokenmill.base.jit`` applies this to each kernel. The replacement functions are in ``linking``, ``lowering``
and ``operations``. They are in place only while one of our kernels holds Numba's compiler lock, so other code
is compiled as usual. If Numba has changed in a way that breaks them, our kernels fall back to the usual
compiler too.
"""

import contextlib
import functools
import inspect
import logging
import pkgutil
import sys
import threading
from collections.abc import Callable, Iterator
from typing import Any

from tokenmill.base.installer import install_hint
from tokenmill.base.internals import has_internal, warn_of_fallback
from tokenmill.base.jit import linking, lowering, operations
from tokenmill.base.jit.linking import Method

_IN_CORE: dict[str, Method] = {
    "base.BaseContext.call_unresolved": linking.refuse_recursion,
    "codegen.CPUCodeLibrary._optimize_functions": linking.simplify,
    "codegen.CPUCodeLibrary.add_linking_library": linking.add_callee,
    "codegen.CPUCodeLibrary.finalize": linking.finalize,
    "cpu.CPUContext.create_cpython_wrapper": linking.note_addresses,
    "cpu.CPUContext.get_env_manager": linking.note_addresses,
    "cpu.CPUContext.get_executable": linking.get_executable,
    "lowering.BaseLower.create_cfunc_wrapper": linking.create_c_wrapper,
    "base.BaseContext.get_abi_sizeof": lowering.remember,
    "base._has_loc": lowering.remember,
    "compiler_machinery.enforce_no_dels": lowering.skip_check,
    "event.end_event": lowering.send_event,
    "event.start_event": lowering.send_event,
    "ir._termcolor.errmsg": lowering.leave_plain,
    "lowering.Lower._find_singly_assigned_variable": lowering.find_plain_values,
    "lowering.Lower.delvar": lowering.delete_variable,
    "postproc.PostProcessor.run": lowering.find_lifetimes,
    "types.functions.BaseFunction.get_call_type": lowering.get_call_type,
    "base.BaseContext.get_function": operations.get_function,
}
REPLACEMENTS = {f"numba.core.{name}": new for name, new in _IN_CORE.items()}
"""The replacement of each Numba function, by dotted name. Its first argument is the original function."""
_CALL_METHODS = ("get_call_template", "get_overload")
"""The methods of a dispatcher with which Numba types and links a call to it."""
NEWEST_TESTED = (0, 68)
"""The newest Numba version with which the replacements are used.

A later version may keep these names but change their meaning, which would abort or compile wrong code.
"""
_is_active = threading.Event()
"""Set while the replacements are in place."""


def take_shortcuts(kernel: Any, make_callee: Callable[[], Any]) -> None:
    """Make the Numba dispatcher ``kernel`` compile with the replacements.

    When another kernel calls this one, it uses a separate dispatcher from ``make_callee``, which has no
    Python wrapper and no cache file.
    """
    compiler: Any = getattr(kernel, "_compiler", None)
    has_internals = all(hasattr(kernel, name) for name in ("_compiling_counter", *_CALL_METHODS))
    if not has_internals or not hasattr(compiler, "compile"):
        warn_of_fallback("numba.core.dispatcher.Dispatcher._compiler")
        return

    @functools.cache
    def callee(_arithmetic: object) -> Any:
        # A callee inherits its caller's arithmetic settings, so make one dispatcher per setting. Numba would
        # otherwise keep the settings of whichever caller was compiled first.
        dispatcher = make_callee()
        dispatcher._compiling_counter = kernel._compiling_counter  # Numba detects recursion with this counter
        return dispatcher

    def ask(name: str, original: Method, *arguments: Any) -> Any:
        """Call a method on the callee's dispatcher if the replacements are active, else on ``kernel``."""
        method = getattr(callee(lowering.read_arithmetic()), name) if _is_active.is_set() else original
        return method(*arguments)

    compiler.compile = functools.partial(_compile, compiler.compile)
    if not inspect.isgeneratorfunction(kernel.py_func):  # a caller may pass a generator on to Python
        for name in _CALL_METHODS:
            setattr(kernel, name, functools.partial(ask, name, getattr(kernel, name)))


def _compile(original: Method, *signature: Any) -> Any:
    """Compile a signature with the replacements, or without them if they cannot be used or fail."""
    if _is_active.is_set() or not _is_tested(NEWEST_TESTED) or not all(map(has_internal, REPLACEMENTS)):
        return original(*signature)
    # Build Numba's runtime before the replacements are in place, since all compiled code shares it.
    linking.numba_core("registry").cpu_target.target_context.refresh()
    # The replacements also rely on attributes and arguments that cannot be checked in advance. These errors
    # may mean that one of them has changed.
    internal_errors = (
        AttributeError,
        ImportError,
        LookupError,
        TypeError,
        linking.numba_core("errors").LoweringError,
    )
    try:
        with contextlib.suppress(*internal_errors), _replaced():
            return original(*signature)
    except linking.MutualRecursionError:
        return original(*signature)
    # One of those errors was suppressed, so compile without the replacements. If the kernel itself is at
    # fault, this raises the error again.
    result = original(*signature)
    warn_of_fallback("numba.core.compiler")
    return result


@functools.cache
def _is_tested(newest: tuple[int, int]) -> bool:
    """Return whether the installed Numba is at most the version ``newest``, and warn once if it is not."""
    numba = sys.modules["numba"]
    if numba.version_info.short <= newest:
        return True
    logging.getLogger("tokenmill.base.jit").warning(
        "warning: kernels compile slowly with the untested Numba %s; to avoid that: %s",
        numba.__version__,
        install_hint("numba=={}.{}.*".format(*newest)),
    )
    return False


@contextlib.contextmanager
def _replaced() -> Iterator[None]:
    """Put the replacements in place for the duration of the context."""
    with contextlib.ExitStack() as undo:
        _is_active.set()
        undo.callback(_is_active.clear)
        undo.callback(lowering.forget)
        for path, new in REPLACEMENTS.items():
            parent, _, name = path.rpartition(".")
            owner = pkgutil.resolve_name(parent)
            original = getattr(owner, name)
            undo.callback(setattr, owner, name, original)
            setattr(owner, name, _bind(new, original))
        yield


def _bind(new: Method, original: Method) -> Method:
    """Pass ``original`` as the first argument of ``new``.

    The result is a plain function, since a ``partial`` in a class would not receive ``self``.
    """
    return lambda *arguments, **named: new(original, *arguments, **named)
