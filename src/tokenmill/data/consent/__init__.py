"""The jobs that index a crawl's robots.txt records for ``filters.consent``.

The robots.txt format itself is parsed in ``data.terms_of_use``.
"""
