"""Monitoring of training runs: metrics (throughput, memory, MFU), status, stragglers and profiler traces."""
