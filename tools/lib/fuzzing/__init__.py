"""Seeded property tests of tokenmill's parsers, for ``tools.faults.inputs`` and the test suite.

``generators`` makes inputs, ``checks`` runs them, and the other modules describe one parser in each function.
"""
