"""Tests that users run on their own code; they need pytest.

executors   ``ExecutorContract``, the tests that every executor must pass
jobs        the small recipe that those tests run
"""
