"""Users' losses and callbacks in a pretraining.

recipe ─▶ interfaces (no torch) ─▶ losses, in the last pipeline stage ─▶ update ─▶ callbacks, on every rank

A plan tries the losses through ``trial``. A callback gets one of ``steps``, and ``weight_guard`` watches it.
"""

__all__: list[str] = []
