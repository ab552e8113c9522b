"""The parts of tools/make_test_data.

sources.toml ─ sources.py ─► pages, texts, benchmarks, duplicates, alignment ─► parts.py ─► data/
"""
