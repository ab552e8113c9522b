"""Benchmarks as data: the path from a published row to a prompt.

    published row ──benchmarks──▶ question ──formulations, fewshot──┐
                                                                    ├──manager──▶ Item or Problem
    prepared item ──────────────────────────────────────────────────┘

A benchmark is a table entry with a prompt function, a prompt version, a licence, a source and a primary
metric. ``suites`` groups benchmarks with their prompt options, and ``definitions`` reads custom benchmarks
from YAML. ``cache`` downloads the rows of published benchmarks. All prompts are pinned by golden files, and a
changed prompt needs a new version.

>>> from tokenmill.evaluation.tasks.benchmarks import BENCHMARKS
>>> row = {"goal": "Open a jar", "sol1": "Twist the lid", "sol2": "Pull the lid", "label": 0}
>>> question = BENCHMARKS["piqa"].ask(row)
>>> question.query.splitlines(), question.choices
(['Question: Open a jar', 'Answer:'], (' Twist the lid', ' Pull the lid'))
"""
