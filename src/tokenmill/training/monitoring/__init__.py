"""Monitoring of a training: metrics (throughput, memory, MFU), status, and profiler traces."""

__all__: list[str] = []
