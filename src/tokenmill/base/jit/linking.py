"""Make Numba optimise a kernel and all its callees once, as one unit, to compile faster.

Numba gives each function a *library*, which holds its LLVM module. It then *finishes* the library: it links
the callees into it, optimises the whole and emits object code. A function five calls deep is thus optimised
and emitted six times. Here a callee's library stays unfinished, and only the kernel that Python calls is
finished. Numba finishes a library on demand, so it can still use the unfinished ones.

``shortcuts`` installs these functions. Each one with the argument ``original`` replaces that method of Numba.
"""

import functools
import importlib
import weakref
from collections.abc import Callable
from typing import Any

Method = Callable[..., Any]

_standalone: weakref.WeakSet[Any] = weakref.WeakSet()
"""Libraries that must be finished themselves, mostly because Numba looks up their symbols."""


class MutualRecursionError(Exception):
    """Kernels call each other, so they must be compiled without the replacements."""


@functools.cache
def numba_core(name: str) -> Any:
    """Return a module of ``numba.core``, which is imported only when a kernel is compiled."""
    return importlib.import_module(f"numba.core.{name}")


def refuse_recursion(_original: Method, *_arguments: Any) -> None:
    """Raise MutualRecursionError for kernels that call each other.

    Numba derives the symbol of the caller from the callee's options, which differ with these replacements.
    """
    raise MutualRecursionError


def note_addresses(original: Method, context: Any, *arguments: Any, **named: Any) -> Any:
    """Mark the current function as standalone, since Python calls it or it uses Python objects."""
    _standalone.add(context.active_code_library)
    return original(context, *arguments, **named)


def add_callee(_original: Method, library: Any, callee: Any) -> None:
    """Record a call between libraries, and leave the callee unfinished."""
    library._linking_libraries.append(callee)
    if callee in _standalone:  # the callee may call back into this library
        _standalone.add(library)


def get_executable(original: Method, context: Any, library: Any, descriptor: Any, environment: Any) -> Any:
    """Return a function's entry point for Python.

    A function that only other kernels call gets a dummy without code, which Numba uses as a key.
    """
    if library in _standalone:
        return original(context, library, descriptor, environment)
    make_function = importlib.import_module("numba._dynfunc").make_function
    return make_function(descriptor.lookup_module(), descriptor.qualname, "", 0, environment, (library,))


def create_c_wrapper(original: Method, lowering: Any) -> None:
    """Create a function's C entry point, except for Numba's own helpers such as ``min``."""
    if lowering.flags.no_compile or not lowering.fndesc.modname.startswith("numba."):
        original(lowering)


def simplify(original: Method, library: Any, module: Any) -> None:
    """Optimise new code lightly, since the whole kernel is optimised later.

    With even fewer passes, LLVM misses that the index of a ``range`` is not negative, and vectorises less.
    """
    flags = numba_core("targetconfig").ConfigStack.top_or_none()
    if flags is None or flags.fastmath:  # other passes could reorder sums differently, and change results
        _standalone.add(library)
        original(library, module)
        return
    module.data_layout = library.codegen._data_layout
    level = min(1, numba_core("config").OPT)
    for function in module.functions:
        if not function.is_declaration:
            passes, builder = library.codegen._function_pass_manager(opt=level)
            passes.run(function, builder)


def finalize(original: Method, library: Any) -> None:
    """Link each unfinished callee once and make it private, then let Numba optimise and emit the whole."""
    callees: dict[Any, None] = {}
    _collect(library, callees)
    private_names = set()
    for callee in reversed(callees):  # callers come first, since the linker takes only what is called
        if not callee._finalized:
            private_names.update(_link(callee, library))
    for function in library._final_module.functions:
        # LLVM drops the unused arguments of a private function: most of the seven words of each array.
        if function.name in private_names and function.linkage.name == "linkonce_odr":
            function.linkage = "internal"
    library._linking_libraries = [callee for callee in callees if callee._finalized]
    original(library)


def _link(callee: Any, library: Any) -> list[str]:
    """Link the functions of ``callee`` that ``library`` calls into it, and return the callee's exports."""
    module = callee._final_module.clone()
    names = []
    for function in module.functions:
        if not function.is_declaration and function.linkage.name == "external":
            function.linkage = "linkonce_odr"
            names.append(function.name)
    library._final_module.link_in(module)
    if hasattr(library, "_reload_init"):  # Numba 0.62 has none
        library._reload_init.update(callee._reload_init)
    return names


def _collect(library: Any, found: dict[Any, None]) -> None:
    """Add all libraries that ``library`` needs to ``found``, each after the libraries that it calls."""
    for callee in library._linking_libraries:
        if callee not in found:
            if not callee._finalized:
                _collect(callee, found)
            found[callee] = None
