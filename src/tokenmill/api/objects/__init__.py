"""Support for Python objects as arguments of the API: each is saved as files and replaced by their path.

    DataFrame, Dataset, Arrow table, list of dicts ── tables ────▶ RUN/objects/KEYWORD-DIGEST/NAME.parquet
    transformers or PEFT model, tokenizer ─────────── models ────▶ RUN/objects/KEYWORD-DIGEST/NAME/
    reward, judge or filter ───────────────────────── functions ─▶ RUN/pickles/KEYWORD_DIGEST.py:NAME

A path contains the digest of the content, and its files never change. An equal object therefore leads to the
same jobs in any process, and a changed object does not affect earlier results or queued tasks. ``arguments``
and ``filters`` find the objects of a call, ``store`` writes them, and ``edits`` compares them with those of
the previous call.
"""
