"""Defaults that a recipe's ``benchmarks`` section shares with the evaluation job.

They have their own module because loading a recipe must not import numpy.
"""

MAX_REFUSED_SHARE = 0.01
"""Maximum share of the prompts that an endpoint may refuse."""
