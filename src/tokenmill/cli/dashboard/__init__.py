"""``tokenmill ui``, a web application that shows runs in a browser. It needs only their folders.

    run folders ──catalog──> RunFacts ─views──> the first page┐
                             OpenRun ──views──> HTML ─────────┤
                                     ──charts─> points ───────┼──app, access──> page_files/ (Plotly)
                                     ──logs───> new lines ────┘

The part of a page's URL after ``#`` is a ``Query``, which fully describes a view. The page sends it to the
server every few seconds, and replaces the parts that have changed.
"""
