# Leonardo (CINECA). NOT RUN THERE: see docs/reference/clusters.md. Copy it, and replace the accounts by those of
# `saldo -b`.
# Source: job scripts that its users have published. Compare it with https://docs.hpc.cineca.it/hpc/leonardo.html
max_time_seconds: 86_400
poll_seconds: 30
cpu_jobs:
  partition: dcgp_usr_prod  # up to 16 nodes a job
  account: project_0
  cores_per_node: 112
  memory_bytes_per_node: 510_000_000_000
gpu_jobs:
  partition: boost_usr_prod # up to 64 nodes a job
  account: project
  cores_per_node: 32
  gpus_per_node: 4
  hardware: a100-64gb
  memory_bytes_per_node: 510_000_000_000
controllers:
  partition: lrd_all_serial # on login nodes, which can reach a webhook
  max_time_seconds: 14_400
sections:
  large_training:           # --set jobs.train.resources.section=large_training
    qos: boost_qos_bprod    # from 65 to 256 nodes
