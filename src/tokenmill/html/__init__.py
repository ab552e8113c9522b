"""Self-contained HTML.

``markup`` builds elements, and escapes every string that is not ``Html``.
``page`` has sections, tables and figures, ``svg`` plots, ``stylesheet`` the CSS, ``units`` number formats.
"""

__all__: list[str] = []
