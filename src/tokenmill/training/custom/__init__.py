"""Users' losses and callbacks in a pretraining.

recipe ─▶ interfaces (no torch) ─▶ losses, in the last pipeline stage ─▶ update ─▶ callbacks, on every rank

A plan tries the losses through ``trial``. Callbacks: calls, steps (their argument), weight_guard.
"""

__all__: list[str] = []
