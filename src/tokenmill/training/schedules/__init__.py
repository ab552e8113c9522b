"""Schedules of batch size, learning rate and data mixture: pure functions of consumed tokens."""

__all__: list[str] = []
