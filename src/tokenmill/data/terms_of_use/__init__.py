"""Parsers of the opt-outs and licences of web pages; ``docs/reference/compliance.md`` lists the metadata.

    HTTP headers, tags ── signals, licences ──┐
    robots.txt ────────── robots_txt ─────────┴─> metadata ── filters.consent

>>> from tokenmill.data.terms_of_use.signals import read_signals
>>> read_signals(b'<meta name="robots" content="noai">', "utf-8")
{'opt_outs': ['robots_meta'], 'robots_directives': ['noai']}
"""

__all__: list[str] = []
