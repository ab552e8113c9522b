"""``tokenmill compile``: compile and cache the CPU kernels of recipes before their first run.

The kernels are Numba functions, which are otherwise compiled on first use. ``jit.ahead`` lists the kernels
that each job needs.
"""

import functools
from typing import Annotated, Any

import typer

from tokenmill import recipes
from tokenmill.api.options import Output, print_warning
from tokenmill.base.extras import optional
from tokenmill.base.jit import ahead
from tokenmill.base.jit.cache import own_folders
from tokenmill.base.jit.compiling import on_first_compile
from tokenmill.cli.command import app, command
from tokenmill.errors import ConfigError, StorageError
from tokenmill.executors.kernel_needs import list_kernel_needs
from tokenmill.run_folder.reporting import units

_MODEL_COMMANDS = ("generate", "chat", "serve")


@functools.partial(command, group=app, name="compile")
def compile_recipes(
    names: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="[RECIPE]...",
            help="Recipes, or the commands generate, chat, serve and evaluate. Default: all of them.",
        ),
    ] = None,
    *,
    output: Output,
) -> None:
    """Compile the CPU kernels now, so that the first run on a machine or in an image starts faster.

    The compiled kernels are specific to the processor type, so run the command once on each type of node.
    Other processors compile the kernels on first use. Each model still needs a few seconds at its first start
    to compile model-specific code.
    """
    needs = [_list_needs(name) for name in names] if names else list(ahead.sections())
    signatures = ahead.signatures(ahead.name_sections(needs))
    numba = optional("numba", "compiling kernels")
    if numba.config.DISABLE_JIT:
        raise ConfigError("compiling is turned off", where="NUMBA_DISABLE_JIT", fix="unset NUMBA_DISABLE_JIT")
    with on_first_compile(lambda: None):  # suppress the "compiling" notice that other commands print
        num_compiled = ahead.compile_kernels(
            signatures, (lambda text: None) if output.quiet else print_warning
        )
    kernels = ahead.import_kernels(signatures)
    for kernel, types in kernels.values():
        _check_stored(kernel, types)
    if len(kernels) < len(signatures):
        print_warning(
            f"{units.counted(len(signatures) - len(kernels), 'kernel')} skipped, since packages are missing"
        )
    processor = numba.config.CPU_NAME or optional("llvmlite.binding", "compiling kernels").get_host_cpu_name()
    folder = str(own_folders().writable[0])
    text = f"{units.counted(len(kernels), 'kernel')} ready for the processor {processor}"
    if num_compiled:
        text += f"; {num_compiled} newly compiled into {folder}"
    if not names or {*names} & {*_MODEL_COMMANDS, "evaluate"}:
        text += "\neach model still needs a few seconds at its first start to compile model-specific code"
    result = {
        "num_kernels": len(kernels),
        "num_compiled": num_compiled,
        "processor": processor,
        "folder": folder,
    }
    output.show(result, lambda: print(text))


def _list_needs(name: str) -> list[object]:
    """Return the values from which ``jit.ahead`` selects the kernels of a recipe or model command."""
    needs: list[object] = [ahead.GENERATING] if name in _MODEL_COMMANDS else []
    if name != "generate":  # chat and serve are also the names of recipes
        needs += list_kernel_needs(recipes.load_recipe(name, need_inputs=False).in_order())
    return needs


def _check_stored(kernel: Any, types: tuple[Any, ...]) -> None:
    """Make sure that a kernel is in the on-disk cache, and raise if it cannot be stored."""
    if kernel._cache.read(types, kernel.targetctx):
        return
    kernel.compile(types)  # if compiling failed in a child process, this raises the same error here
    if not kernel._cache.read(types, kernel.targetctx):
        raise StorageError(
            f"the kernel {kernel.__name__} could not be stored",
            where=kernel._cache.cache_path,
            fix="free some space there, or choose another folder: export NUMBA_CACHE_DIR=FOLDER",
        )
