# Processes of one machine that communicate over gloo. Speed is unknown: `--hardware this` measures matmuls and memory
# of the local machine. Gloo between two processes: a small all-reduce takes 0.7 ms, one of 4 MiB 6.7 ms.
name: cpu
node_bandwidth: 0.6e+9
network_bandwidth: 0.1e+9
devices_per_node: 64
latency_seconds: 7.0e-4
reserved_bytes: 400_000_000  # Python and torch
