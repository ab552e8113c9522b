"""The subprocess in which ``math_values`` runs math-verify. Its requests and answers are JSON.

    {"answer": LATEX, "accepted": [LATEX], "cpu_seconds": 5} ──▶ {"value": TEXT, "right": true}

With ``"is_prose": true``, both texts are written solutions, and "right" is null if the accepted one has no
result.

This script imports nothing from tokenmill, so it reads and writes the messages of ``base.child_process``
itself. An answer that exceeds its CPU time or the memory limit ends the process. Unlike math-verify's own
alarm, that limit does not depend on the machine's load, and works from any thread of the caller.
"""

import contextlib
import functools
import json
import logging
import re
import resource
import signal
import sys
from dataclasses import replace
from typing import Any, BinaryIO

_MEMORY_BYTES = 2 << 30
_SPACE = re.compile(r"(\\\\)|\\[,;:! ]")
"""LaTeX spacing commands, which keep math-verify from seeing a unit. The group keeps matrix row breaks."""


@functools.lru_cache(maxsize=256)
def _parse(latex: str) -> Any:
    import math_verify

    text = _SPACE.sub(r"\1", latex).strip().removesuffix(".")
    only_latex = [math_verify.LatexExtractionConfig(boxed_match_priority=0)]
    return math_verify.parse(
        rf"\boxed{{{text}}}", only_latex, extraction_mode="first_match", parsing_timeout=None
    )


def _compare(answer: str, accepted: list[str]) -> dict[str, Any]:
    import math_verify

    parsed = _parse(answer)
    is_right = any(
        math_verify.verify(_parse(reference), parsed, timeout_seconds=None) for reference in accepted
    )
    with contextlib.suppress(ValueError):  # an integer with too many digits to print
        answer = str(parsed[0]) if parsed else answer
    return {"value": answer, "right": is_right}


def _compare_prose(answer: str, accepted: list[str]) -> dict[str, Any]:
    """Compare the results of two written solutions. ``accepted`` holds only the reference solution."""
    import math_verify

    search = functools.partial(math_verify.parse, extraction_mode="first_match", parsing_timeout=None)
    default_latex = math_verify.LatexExtractionConfig()

    # Find the reference's result, as LaTeX or as a plain expression. In a chain of equations the last term
    # counts, as it did by default in math-verify 0.5.
    normalization = replace(default_latex.normalization_config, equations=True)
    reference_forms = [
        replace(default_latex, normalization_config=normalization),
        math_verify.ExprExtractionConfig(),
    ]
    reference_result = search(accepted[0], reference_forms)
    if not reference_result:
        return {"value": "", "right": None}

    # The answer is read more strictly: its result must be LaTeX, and malformed LaTeX gets no credit.
    strict_latex = replace(
        default_latex,
        boxed_match_priority=0,
        try_extract_without_anchor=False,
        normalization_config=replace(normalization, malformed_operators=False, nits=False),
    )
    answer_result = search(answer, [strict_latex])
    return {"value": "", "right": math_verify.verify(reference_result, answer_result, timeout_seconds=None)}


def _send(answers: BinaryIO, message: bytes) -> None:
    answers.write(len(message).to_bytes(8) + message)
    answers.flush()


def main() -> None:
    """Answer requests until the input ends."""
    logging.disable()
    _compare("1/2", ["x"])  # warm up, so that imports do not count towards the first answer's time
    with contextlib.suppress(ValueError):  # a lower limit is set already
        resource.setrlimit(resource.RLIMIT_AS, (_MEMORY_BYTES, _MEMORY_BYTES))
    # The CPU timer sends SIGPROF, whose default action ends the process.
    signal.signal(signal.SIGPROF, signal.SIG_DFL)
    with open(int(sys.argv[1]), "rb") as requests, open(int(sys.argv[2]), "wb") as answers:
        _send(answers, b"ready")
        while head := requests.read(8):
            request = json.loads(requests.read(int.from_bytes(head)))
            signal.setitimer(signal.ITIMER_PROF, request["cpu_seconds"])
            compare = _compare_prose if request.get("is_prose") else _compare
            _send(answers, json.dumps(compare(request["answer"], request["accepted"])).encode())


if __name__ == "__main__":
    main()
