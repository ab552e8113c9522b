"""The batch inference job, which generates an answer for every row of a data set.

    job, config ─▶ shard ─▶ rows ─▶ backends ─▶ answers

A backend is either a model in this process, whose requests ``body`` parses, or an HTTP endpoint, which
``server`` can start. ``table`` returns the answers as new columns of the user's own table. ``samples``
turns the answers of a row into output rows, and stores them for a judge.
"""
