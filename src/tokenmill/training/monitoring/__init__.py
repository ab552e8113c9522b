"""What a training reports: metrics (throughput, memory, MFU), trackers, and profiler traces."""
