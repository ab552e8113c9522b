"""Decorators that compile Numba kernels.

    function ──> compiled ──> its first call ──> code on disk? ──> runs
                                                   │ no                ▲
                                                   └─> a child compiles┘

``pending`` defers importing Numba until the first kernel call, ``compiling`` compiles in child processes,
``cache`` stores compiled code, ``folders`` chooses where, and ``ahead`` precompiles the kernels of a recipe.
"""

import functools
import importlib.util
from collections.abc import Callable, Mapping
from typing import Any, TypeVar, cast

from tokenmill.base.extras import optional
from tokenmill.base.internals import has_internal, warn_of_fallback
from tokenmill.base.jit.cache import KernelFiles
from tokenmill.base.jit.compiling import ForkingCache
from tokenmill.base.jit.dependencies import note_options
from tokenmill.base.jit.pending import kernel_of

Function = TypeVar("Function", bound=Callable[..., Any])

_REORDERED = frozenset({"reassoc", "contract", "nsz"})
"""The LLVM fast-math flags that allow reordering, without those that assume there are no NaNs."""
_DEFAULT_OPTIONS = {"_nrt": True, "forceinline": False, "fastmath": False, "error_model": "python"}
"""Numba's defaults for the options that a kernel would otherwise inherit from its first caller.

A kernel's code is stored, so it must not depend on which caller happened to be compiled first.
"""
_CACHE_INTERNALS = (
    "base.BaseContext.refresh",
    "bytecode.FunctionIdentity._unique_ids",
    "caching.NullCache.load_overload",
    "caching.NullCache.save_overload",
    "codegen.CPUCodeLibrary._get_module_for_linking",
    "codegen.CPUCodeLibrary.has_dynamic_globals",
    "codegen.CPUCodegen.magic_tuple",
    "compiler.CompileResult._rebuild",
    "compiler.CompileResult._reduce",
    "compiler.CompileResult.lifted",
    "environment.Environment.env_name",
    "imputils.builtin_registry.functions",
    "runtime.rtsys.initialize",
    "serialize.dumps",
    "typing.templates.builtin_registry.attributes",
)
"""The internals of Numba that ``cache`` needs.

Without them every process compiles its kernels itself, because Numba's own cache is not safe to use.
"""


def compiled(function: Function) -> Function:
    """Compile a function over numpy arrays with Numba on its first call, and cache it on disk."""
    return _compiled(function)


def compiled_lean(function: Function) -> Function:
    """Compile like ``compiled``, but without reference counting of arrays.

    This makes calls of small functions 3x faster. The function must return only scalars, allocate no arrays
    (Numba rejects that) and call only lean functions. The caller keeps the arrays alive.
    """
    return _compiled(function, _nrt=False)


def compiled_inner(function: Function) -> Function:
    """Compile like ``compiled_lean`` a function that only kernels call. Python must not call it.

    An entry point for Python is another copy of the function to optimise, and a third of the time to compile.
    """
    return _compiled(function, _nrt=False, no_cpython_wrapper=True)


def compiled_inline(function: Function) -> Function:
    """Compile like ``compiled_inner``, and inline the function into its callers.

    That saves the cost of a call, which passes seven machine words for each array.
    """
    return _compiled(function, _nrt=False, no_cpython_wrapper=True, forceinline=True)


def compiled_numeric(function: Function) -> Function:
    """Compile like ``compiled_lean``, with vectorised floating-point sums and products.

    Rounding may differ from the source: sums are reordered and multiply-adds are fused.
    """
    return _compiled(function, _nrt=False, fastmath=set(_REORDERED), error_model="numpy")


def _compiled(function: Function, **options: Any) -> Function:
    """Return a kernel whose dispatcher is created on first use, with these options for ``numba.njit``."""
    if importlib.util.find_spec("numba") is None:  # fail at import, not in the middle of a run
        _numba(function)
    options = {**_DEFAULT_OPTIONS, **options}
    note_options(function, options)
    return cast("Function", kernel_of(function, functools.partial(_dispatcher, function, options)))


def _dispatcher(function: Function, options: Mapping[str, Any]) -> Any:
    """Create the Numba dispatcher of a kernel, with tokenmill's disk cache."""
    numba = _numba(function)
    # Pass only the private options that this version of Numba has.
    if not has_internal("numba.core.cpu.CPUTargetOptions._nrt"):
        options = {name: value for name, value in options.items() if name != "_nrt"}
    if has_internal("numba.core.cpu.CPUTargetOptions.no_cfunc_wrapper"):
        # An entry point for C would be another copy of the kernel to optimise, and nothing calls it.
        options = {**options, "no_cfunc_wrapper": True}
    kernel = numba.njit(nogil=True, **options)(function)
    if numba.config.DISABLE_JIT:
        return kernel

    # Install our disk cache, and wrap it so that a child process compiles what the cache lacks.
    if not hasattr(kernel, "_cache"):
        warn_of_fallback("numba.core.dispatcher.Dispatcher._cache")
    elif all(has_internal(f"numba.core.{name}") for name in _CACHE_INTERNALS):
        kernel._cache = KernelFiles(numba, function)
        kernel._cache = ForkingCache(kernel)
    return kernel


def _numba(function: Function) -> Any:
    """Import Numba, or raise MissingExtraError with the name of the kernel that needs it."""
    return optional("numba", f"the kernel {function.__name__}")
