"""Monitoring of a training: metrics (throughput, memory, MFU), trackers, and profiler traces."""

__all__: list[str] = []
