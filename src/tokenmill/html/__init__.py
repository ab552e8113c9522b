"""Self-contained HTML.

``page`` has sections, tables and figures, ``svg`` plots, ``stylesheet`` the CSS, ``units`` number formats.
"""

__all__: list[str] = []
