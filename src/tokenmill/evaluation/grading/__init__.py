"""Grading of the answers that a model generates.

replies, programs   find the answer, or the code, in the reply of a chat or thinking model
answers             compares an answer with the references
tool_calls          compares tool calls with the expected ones
checkers            chooses a judge from the expected answers
program_tests       reads the tests of a program, in the formats of published benchmarks
program_runs        runs a program against its tests, using ``program_driver`` inside the sandbox
math_values         compares mathematical expressions, in the subprocess ``math_worker``
sandbox             runs generated programs, under the process ``sandbox_supervisor``
confinement         the sandbox's Landlock rights and seccomp filter
sandbox_warnings    tries a job's sandboxes when it is planned, and counts the programs that they run
diagnosis           warns of answers that were cut off or could not be parsed
"""
