"""Conditions on the columns of a row, for the block ``where``. No Python is evaluated.

    "score >= 3 and lang = 'de'" ── syntax ──> a tree of tests
    a document ── columns ──> the cell of each column that the tests name
    a test and a cell ── comparisons ──> true, false or unknown

>>> from tokenmill.data.conditions.syntax import list_tests, parse_condition
>>> [test.column for test in list_tests(parse_condition("score >= 3 and not lang in ('de', 'fr')"))]
['score', 'lang']
"""
