"""Schedules of batch size, learning rate and data mixture: pure functions of consumed tokens."""
