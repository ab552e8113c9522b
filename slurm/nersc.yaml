# Perlmutter (NERSC). NOT RUN THERE: see docs/reference/clusters.md. Copy it, and replace `project`.
# Source: https://docs.nersc.gov/jobs/policy/ and systems/perlmutter/architecture
# NERSC chooses the partition from QOS and constraint, so this file has to describe the nodes.
qos: regular
max_time_seconds: 172_800
whole_nodes: true
billing_weights: {node: 1}
poll_seconds: 60
cpu_jobs:
  account: project
  constraint: cpu
  cores_per_node: 128
  memory_bytes_per_node: 500_000_000_000
gpu_jobs:
  account: project_g
  constraint: gpu
  cores_per_node: 64
  gpus_per_node: 4
  hardware: a100-40gb  # one node in seven has 80 GB, but a job cannot count on those
  memory_bytes_per_node: 240_000_000_000
controllers:
  qos: shared               # billed by its share of the node's 256 threads
  whole_nodes: false
  billing_weights: {cpu: 0.00390625}
sections:
  hbm80g:  # --set jobs.train.resources.section=hbm80g, where `train` is the job's name
    constraint: gpu&hbm80g
    hardware: a100
