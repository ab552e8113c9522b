"""The parts of the job ``alignment.prepare``.

    files ──sources──▶ chosen rows ──encoding, truncation──▶ examples ──splitting──▶ train, heldout

``config`` has the options, and ``templates`` the chat template.
"""
