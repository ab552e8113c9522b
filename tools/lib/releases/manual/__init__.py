"""The check ``manual``: a release's own commands end alike with the release and with this checkout.

``commands`` reads the pages and makes their commands small, ``inputs`` writes what a reader would bring,
``replay`` runs the commands on one side, and ``comparison`` judges the two sides' results.
"""
