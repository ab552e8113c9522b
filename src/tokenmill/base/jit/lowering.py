"""Replacements that save Numba work in Python while it infers types and generates LLVM IR.

``shortcuts`` installs these functions. Each one with the argument ``original`` replaces that function of
Numba.
"""

import collections
from typing import Any

from tokenmill.base.jit.linking import Method, numba_core
from tokenmill.base.jit.operations import find_signature

_known: dict[Any, Any] = {}
"""The memoised results of ``remember`` and ``get_call_type``, kept while one kernel is compiled."""


def forget() -> None:
    """Clear the memoised results, since other code may register overloads before the next kernel."""
    _known.clear()


def remember(original: Method, *arguments: Any) -> Any:
    """Memoise a function of Numba by its last argument. Any other argument is a context, and is ignored."""
    key = (original, arguments[-1])
    if key not in _known:
        _known[key] = original(*arguments)
    return _known[key]


def read_arithmetic() -> object:
    """Return the error model and the fast-math flags of the function that is being compiled."""
    flags = numba_core("targetconfig").ConfigStack.top_or_none()
    return flags and (flags.error_model, repr(flags.fastmath or None))


def get_call_type(original: Method, function: Any, context: Any, types: Any, named: Any) -> Any:
    """Memoise the type resolution of a call.

    Numba tries dozens of templates for each ``+``, in each round of type inference.
    """
    flags = numba_core("targetconfig").ConfigStack.top_or_none()
    if flags is None or named:
        return original(function, context, types, named)
    if signature := find_signature(context, function.typing_key, types):
        return signature
    key = (id(function), context, tuple(types), flags.nrt, read_arithmetic())
    if key not in _known:
        signature = original(function, context, types, named)
        _known[key] = function, signature, function._impl_keys[signature.args]
    # Lowering looks up the implementation in `_impl_keys`, so set it as Numba's own resolution would.
    _, signature, implementation = _known[key]
    function._impl_keys[signature.args] = implementation
    return signature


def find_lifetimes(original: Method, processor: Any, emit_dels: bool = False, **named: Any) -> None:
    """Post-process a function's IR, but analyse its variables' lifetimes only where that is needed.

    It is needed for Python objects, for generators, and to release references. Numba would run the analysis
    after many of its passes.
    """
    flags = numba_core("targetconfig").ConfigStack.top_or_none()
    function = processor.func_ir
    has_objects = flags is None or flags.enable_pyobject or flags.force_pyobject
    if has_objects or function.is_generator or (emit_dels and flags.nrt):
        original(processor, emit_dels, **named)
        return
    function.blocks = numba_core("transforms").canonicalize_cfg(function.blocks)
    function.variable_lifetime = numba_core("postproc").VariableLifetime(function.blocks)  # on demand
    function.generator_info = None


def find_plain_values(original: Method, lowering: Any) -> None:
    """Keep variables off the stack if only the first block assigns them, such as a tuple argument."""
    original(lowering)
    function = lowering.func_ir
    if function.is_generator or function.func_id.code.co_exceptiontable:  # a block may then end early
        return
    # Find the variables that are assigned only once, and in the first block.
    assign = numba_core("ir").Assign
    names_by_block = {
        label: [statement.target.name for statement in block.find_insts(assign)]
        for label, block in function.blocks.items()
    }
    num_assignments = collections.Counter(name for names in names_by_block.values() for name in names)
    on_stack = numba_core("analysis").must_use_alloca(function.blocks)
    for name in names_by_block[lowering.firstblk]:
        is_assigned_once = num_assignments[name] == 1
        if is_assigned_once and name not in on_stack and not _is_reference_counted(lowering, name):
            lowering._singly_assigned_vars.add(name)


def delete_variable(original: Method, lowering: Any, name: str) -> None:
    """Clear a dead variable only if it holds a counted reference."""
    if _is_reference_counted(lowering, name):
        original(lowering, name)


def _is_reference_counted(lowering: Any, name: str) -> bool:
    """Return whether a variable may hold a value that Numba's runtime reference-counts."""
    context = lowering.context
    if not context.enable_nrt:
        return False
    types = numba_core("types")
    return not isinstance(lowering.typeof(name), types.Number | types.Boolean | types.Function)


def skip_check(_original: Method, _function: Any) -> None:
    """Skip the consistency check that Numba runs after each of its passes."""


def send_event(original: Method, kind: str, *details: Any, **named: Any) -> None:
    """Send Numba's events, except for the timing of each LLVM call.

    Those are costly, because every function that waits for a callee has a listener.
    """
    if kind != "numba:llvm_lock":
        original(kind, *details, **named)


def leave_plain(_original: Method, message: object) -> str:
    """Return an error message without colours.

    For colours, Numba would set up the terminal at each error, even those that it then catches.
    """
    return str(message)
