"""Smoke tests: the cluster's command, run on this machine at a tiny size in a scratch folder.

``capacity``
    The number of ranks that fit on this machine.
``commands``
    The tests of a user's own script or mapped command, on simulated nodes.
``report``
    The result: what the test has shown, what only the cluster can show, and the problems that it found.
``recipe``
    The test of a recipe, for ``run`` and ``resume``.
``scratch``
    The scratch folder of a test.
"""
