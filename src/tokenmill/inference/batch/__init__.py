"""The batch inference job.

    job, config ─▶ shard ─▶ rows ─▶ backends ─▶ answers

A backend is continuous batching with ``body``, or an endpoint with ``server``.
``table`` gives a user's rows back whole.
"""

__all__: list[str] = []
