"""Passes that adapt a data recipe to a corpus that a team builds up over time.

language          the option ``language``: language identification and quality rules for the given languages
english_filters   refuses English filters that would get documents in other languages
earlier           the input ``earlier``: deduplication against finished runs
earlier_cleaning  gives a run the PII removal and the evaluation sets of its earlier runs
prefilter         tests the condition of ``--where`` before the cleaning too
released_texts    keeps a finished comparison with earlier texts that have been deleted since
"""
