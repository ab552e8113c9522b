"""The parts of tools/test. A tier is a list of jobs, a job is a list of steps, and a step is one command.

steps, programs.toml ─▶ schedule ─▶ running (with needs and inputs) ─▶ verdicts ─▶ passed, summary

Importing them takes only the standard library, since tools/test starts before there is an environment.
"""
