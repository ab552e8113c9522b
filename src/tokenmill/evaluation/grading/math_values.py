"""Compare mathematical answers by value, with math-verify (github.com/huggingface/Math-Verify).

The judges and the math rewards call this module. Decimal numbers are compared here, exactly. Anything else
goes to the subprocess ``math_worker``, because a short answer such as ``9^{9^{9^9}}`` can keep SymPy busy
forever.

>>> compare_values("1,250.50", ["1250.5"])
('1250.5', True)
"""

import importlib.util
import json
import re
import threading
from collections.abc import Sequence
from decimal import Decimal
from pathlib import Path

from tokenmill.base.child_process import ChildEndedError, ChildProcess
from tokenmill.base.child_python import python_command
from tokenmill.base.installer import install_hint
from tokenmill.errors import MissingExtraError, TokenmillError

MAX_CPU_SECONDS = 5.0
"""Maximum CPU time for comparing one answer."""
_DECIMAL = re.compile(r"[-+]?(?:(?:[1-9][0-9]{0,2}(?:,[0-9]{3})+|[0-9]+)(?:\.[0-9]*)?|\.[0-9]+)")
_RATIO = re.compile(r"(-?[0-9]{1,12})/([1-9][0-9]{0,11})")


def check_installed() -> None:
    """Raise MissingExtraError if math-verify is not installed."""
    if importlib.util.find_spec("math_verify") is None:
        raise MissingExtraError.of("math_verify", "train", "comparing mathematical answers")


def compare_values(answer: str, accepted: Sequence[str]) -> tuple[str, bool | None]:
    """Compare a LaTeX answer with the accepted LaTeX answers.

    Returns the answer in a normal form for voting, and whether it equals an accepted answer. That verdict is
    None if the comparison exceeds ``MAX_CPU_SECONDS`` or its memory limit.

    Raises:
        MissingExtraError: math-verify is needed but not installed.
    """
    decimal = _decimal(answer)
    accepted_decimals = [_decimal(reference) for reference in accepted]  # None where it is not a decimal
    # Skip math-verify if the answer is a decimal that matches, or if all accepted answers are decimals.
    if decimal is not None and (decimal in accepted_decimals or None not in accepted_decimals):
        return decimal, decimal in accepted_decimals

    reply = _WORKER.ask(answer, accepted)
    if reply is None:
        return answer, None
    normal_form, is_right = reply
    # Write a fraction as a decimal if that is short, so that 1/2 and 0.5 vote together.
    if ratio := _RATIO.fullmatch(normal_form):
        quotient = Decimal(ratio[1]) / Decimal(ratio[2])
        if len(quotient.as_tuple().digits) < 20:
            normal_form = f"{quotient:f}"
    return _decimal(normal_form) or normal_form, is_right


def compare_solutions(answer: str, solution: str) -> bool | None:
    """Return whether two written solutions have the same result, or None if ``solution`` has no result.

    An answer whose comparison exceeds the time or memory limit counts as wrong.
    """
    reply = _WORKER.ask(answer, [solution], is_prose=True)
    return False if reply is None else reply[1]


def _decimal(text: str) -> str | None:
    """Return a decimal number without needless signs and zeros, or None if ``text`` is not a decimal."""
    text = text.strip()
    if not _DECIMAL.fullmatch(text):
        return None
    whole, _, fraction = text.lstrip("+-").replace(",", "").partition(".")
    digits = f"{whole.lstrip('0') or 0}.{fraction}".rstrip("0").removesuffix(".")
    return f"-{digits}" if text.startswith("-") and digits != "0" else digits


class _Worker:
    """The ``math_worker`` subprocess. It is started on first use, and restarted if it has ended."""

    def __init__(self) -> None:
        self._command = python_command("-W", "ignore", str(Path(__file__).with_name("math_worker.py")))
        self._child = ChildProcess(self._command, new_session=True)
        self._lock = threading.Lock()

    def ask(
        self, answer: str, accepted: Sequence[str], *, is_prose: bool = False
    ) -> tuple[str, bool | None] | None:
        """Send one comparison, and return (normalized answer, verdict), or None if the worker died."""
        request = {"answer": answer, "accepted": list(accepted), "cpu_seconds": MAX_CPU_SECONDS}
        request["is_prose"] = is_prose
        with self._lock:
            running = self._child.running
            if running is None or running.process.poll() is not None:
                self._start()
            try:
                reply = json.loads(self._child.ask(json.dumps(request).encode()))
            except ChildEndedError:
                return None
        return reply["value"], reply["right"]

    def _start(self) -> None:
        check_installed()
        try:
            self._child.start_and_wait()
        except ChildEndedError:
            raise TokenmillError(
                "the math-verify subprocess that compares answers failed to start",
                where=" ".join(self._command),
                fix=f"see its error above; {install_hint('--upgrade', 'math-verify[antlr4_13_2]')}",
            ) from None


_WORKER = _Worker()
