"""The option ``--no-faults`` of every fault program, with which the program must fail.

It leaves out the acts, such as a kill, and the waits for them. A result row never asks ``is_on``. It rests on
what was observed, so that it also fails when an injection stops working by accident.
"""

import argparse
import os
from collections.abc import Callable
from typing import Any

from tools.lib import program

VARIABLE = "NO_FAULTS"
"""The option is kept in the environment, since workers inject many of the faults."""


class _TurnOff(argparse.Action):
    def __call__(self, *_arguments: Any, **_options: Any) -> None:
        os.environ[VARIABLE] = "1"


def new_parser(description: str | None) -> argparse.ArgumentParser:
    """Return a program's parser, with the option."""
    parser = program.new_parser(description)
    parser.add_argument("--no-faults", action=_TurnOff, nargs=0, help="inject nothing; the program must fail")
    return parser


def is_on() -> bool:
    """Return whether faults are injected."""
    return not os.environ.get(VARIABLE)


def act(fault: Callable[..., object], *arguments: Any) -> None:
    """Call a function that injects a fault, unless injection is off."""
    if is_on():
        fault(*arguments)
