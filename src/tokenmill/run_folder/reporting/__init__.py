"""Build self-contained HTML pages, and format numbers for reports.

``markup`` builds elements, and escapes every string that is not ``Html``. ``page`` has sections, tables and
figures, ``svg`` has plots, ``stylesheet`` has the CSS, and ``units`` has the number formats.
"""
