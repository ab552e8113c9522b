# Vista (TACC). NOT RUN THERE: see docs/reference/clusters.md. Copy it, and replace `project`.
# Source: https://docs.tacc.utexas.edu/hpc/vista/#running
account: project
whole_nodes: true
max_jobs: 20
max_time_seconds: 172_800
nodes_can_submit: false     # keep the driver on a login node, as in tmux
poll_seconds: 30
flags:
  gpus-per-task: ""         # refused, as --gres and --mem are
  mem: ""
  export: ""                # TACC advises against --export, so jobs get all variables of your shell
cpu_jobs:
  partition: gg             # up to 32 nodes a job
  cores_per_node: 144
  memory_bytes_per_node: 237_000_000_000
  billing_weights: {node: 0.33}  # service units
gpu_jobs:
  partition: gh             # up to 64 nodes a job
  cores_per_node: 72
  gpus_per_node: 1
  hardware: gh200-single
  memory_bytes_per_node: 116_000_000_000
  billing_weights: {node: 1}
