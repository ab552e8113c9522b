"""Grading of the answers that a model generates.

replies, programs   find the answer, or the code, in the reply of a chat or thinking model
answers             compares an answer with the references
tool_calls          compares tool calls with the expected ones
checkers            chooses a judge from the expected answers
program_tests       reads the tests of a program, in the layouts of published problems
program_runs        runs a program against them, by ``program_driver`` within the sandbox
math_values         compares mathematical expressions, in the process ``math_worker``
sandbox             runs generated programs, under the process ``sandbox_supervisor``
confinement         the sandbox's Landlock rights and seccomp filter
sandbox_warnings    says in plans and reports what the sandbox leaves open
diagnosis           warns of answers that were cut off or not found
"""

__all__: list[str] = []
