"""Parse the opt-outs and licences that web pages declare.

The results go into each document's metadata, where the ``consent`` filter reads them.
``docs/reference/compliance.md`` lists the metadata keys.

    HTTP headers, tags ── signals, licences ──┐
    robots.txt ────────── robots_txt ─────────┴─> metadata ── filters.consent

>>> from tokenmill.data.terms_of_use.signals import read_signals
>>> read_signals(b'<meta name="robots" content="noai">', "utf-8")
{'opt_outs': ['robots_meta'], 'robots_directives': ['noai']}
"""
