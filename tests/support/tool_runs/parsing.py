"""Start programs only as far as their parser, which checks their imports and their arguments.

It prints a JSON object of program -> error, for all of programs.toml. So CI notices a broken benchmark, and a
broken program that lacks its peer. One process serves all, since most of them import torch.
"""

import argparse
import contextlib
import io
import json
import runpy
import sys
import traceback
from pathlib import Path
from typing import Any, NoReturn
from unittest import mock

from tools.lib.program import TOOLS
from tools.lib.steps import list_modules, read_programs

from tool_runs.inputs import build_command

_parse_known = argparse.ArgumentParser.parse_known_args


class _Parsed(BaseException):
    """The program has parsed its arguments, and would begin its work."""


def _stop_after_known(parser: argparse.ArgumentParser, *arguments: Any) -> NoReturn:
    _parse_known(parser, *arguments)
    raise _Parsed


def _stop_after_all(parser: argparse.ArgumentParser, *arguments: Any) -> NoReturn:
    _, rest = _parse_known(parser, *arguments)
    if rest:
        parser.error(f"unrecognized arguments: {' '.join(rest)}")
    raise _Parsed


def find_error(name: str, arguments: list[str]) -> str:
    """Return what keeps a program from accepting some arguments; empty if it accepts them."""
    path = list_modules().get(name, TOOLS / name)
    if ".parse_" not in path.read_text(encoding="utf-8"):  # it would do its whole work
        return "it has no parser"
    with (
        mock.patch.multiple(
            argparse.ArgumentParser, parse_args=_stop_after_all, parse_known_args=_stop_after_known
        ),
        mock.patch.multiple(sys, argv=[str(path), *arguments], path=list(sys.path)),
        contextlib.redirect_stderr(io.StringIO()) as printed,
    ):
        try:
            runpy.run_path(str(path), run_name="__main__")
        except _Parsed:
            return ""
        except SystemExit as error:
            return printed.getvalue().strip().rpartition("\n")[2] or f"it exits with {error.code}"
        except Exception:
            return traceback.format_exc(limit=-3)
    return "it ends without parsing"


def main() -> None:
    """Print the errors of all programs."""
    errors = {}
    for program in read_programs().values():
        if program.command:
            continue
        _, *arguments = build_command(program, Path("WORK"), None, make=False)
        if error := find_error(program.tool, arguments):
            errors[program.name] = error
    print(json.dumps(errors))


if __name__ == "__main__":
    main()
