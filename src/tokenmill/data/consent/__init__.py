"""The jobs that index a crawl's robots.txt records for ``filters.consent``; see ``terms_of_use``."""

__all__: list[str] = []
