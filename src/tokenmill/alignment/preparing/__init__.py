"""The parts of the job ``alignment.prepare``.

    files ──sources──▶ chosen rows ──encoding, truncation──▶ examples ──splitting──▶ train, heldout

``config`` has the options, ``templates`` the chat template, and ``lengths`` the limit that follows the rows.
"""
