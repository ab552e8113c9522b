"""Jobs and helpers that analyze finished evaluations.

``pairs``, ``tables`` and ``voting`` work on details files, which have a record per item, and ``ratings``
follows ``voting``. ``compare``, ``signal``, ``leaderboard`` and ``publish`` work on results files.
``history`` imports the results of other harnesses. ``weights`` compares weight formats of one model.
``mixtures`` compares the data mixtures of many small training runs, on benchmarks that ``right_answers``
encodes.
"""
