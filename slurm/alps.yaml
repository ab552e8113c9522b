# Clariden on Alps (CSCS). NOT RUN THERE: see docs/reference/clusters.md. Copy it, and replace `project` and the path.
# Source: https://docs.cscs.ch/clusters/clariden/
# Every job takes a node with four GPUs, so use --detach rather than --controller job.
partition: normal
max_time_seconds: 43_200
account: project
whole_nodes: true
cores_per_node: 288
gpus_per_node: 4
hardware: gh200
memory_bytes_per_node: 460_000_000_000
billing_weights: {node: 1}
poll_seconds: 30
container:
  runtime: srun
  # This file names an image that has tokenmill, and mounts the run folder and the inputs.
  args: [--environment=/users/me/.edf/tokenmill.toml]
  python: python3
