"""Schedules of batch size, learning rate and data mixture: pure functions of consumed tokens.

``microbatches`` deals each batch among the data parallel ranks.
"""
