"""A shortcut for processes that give thousands of commands through typer's ``CliRunner``."""

import copy
import functools
from typing import Any

import typer.main


@functools.cache
def read_options_once() -> None:
    """Let typer read each command's signature once; it would read those of all commands at every call."""
    main: Any = typer.main
    main.get_params_from_function = functools.cache(main.get_params_from_function)
    build = functools.cache(main.get_params_convertors_ctx_param_name_from_function)

    def build_copies(callback: Any) -> tuple[list[Any], Any, Any]:
        options, convertors, context_name = build(callback)
        return [copy.copy(option) for option in options], convertors, context_name  # commands may edit them

    main.get_params_convertors_ctx_param_name_from_function = build_copies
