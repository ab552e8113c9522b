"""The child process in which ``grammar_trial`` compiles one grammar.

Its arguments are its limits on CPU seconds and on bytes of memory, and the pipes of ``base.child_process``.
Exceeding a limit kills the process. It imports nothing from tokenmill, which would count towards the limits.
"""

import contextlib
import resource
import sys

_STACK_BYTES = 1 << 20
"""Stack limit of the trial: half of the smallest stack that glibc gives a thread.

Threads get that smallest stack under ``ulimit -s unlimited``.
"""


def _compile(grammar: str, cpu_seconds: int, memory_bytes: int) -> None:
    import llguidance

    for kind, limit in (
        (resource.RLIMIT_CORE, 0),
        (resource.RLIMIT_CPU, cpu_seconds),
        (resource.RLIMIT_DATA, memory_bytes),
        (resource.RLIMIT_STACK, _STACK_BYTES),
    ):
        with contextlib.suppress(ValueError):  # a lower limit is in force
            resource.setrlimit(kind, (limit, limit))
    llguidance.LLMatcher.validate_grammar(grammar)


def main() -> None:
    """Compile the grammar of one request. The answer is the error that this raised, or empty."""
    cpu_seconds, memory_bytes, requests_descriptor, answers_descriptor = map(int, sys.argv[1:])
    with open(requests_descriptor, "rb") as requests, open(answers_descriptor, "wb") as answers:
        grammar = requests.read(int.from_bytes(requests.read(8))).decode()
        problem = b""
        try:
            _compile(grammar, cpu_seconds, memory_bytes)
        except BaseException as error:  # a panic in llguidance is not an Exception
            problem = repr(error).encode()
        answers.write(len(problem).to_bytes(8) + problem)


if __name__ == "__main__":
    main()
