"""Monitoring of a training: metrics (throughput, memory, MFU), trackers, and profiler traces."""
