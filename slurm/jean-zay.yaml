# Jean Zay (IDRIS), with its H100 nodes. NOT RUN THERE: see docs/reference/clusters.md. Copy it, and replace `project`.
# Source: http://www.idris.fr/en/docs/jean-zay/slurm/slurm_partitions_cpu and slurm_partitions_gpu
flags:
  hint: nomultithread
  mem: ""                   # memory follows from the cores, so a task asks for as many as its memory takes
max_time_seconds: 72_000
poll_seconds: 30
cpu_jobs:
  partition: cpu_p1
  account: project@cpu
  qos: qos_cpu-t3
  cores_per_node: 40
  memory_bytes_per_node: 160_000_000_000
gpu_jobs:
  partition: gpu_p6
  account: project@h100
  qos: qos_gpu_h100-t3
  constraint: h100
  setup: [module load arch/h100]
  cores_per_node: 96
  gpus_per_node: 4
  hardware: h100  # of gpu_p6 only; other partitions have V100s or A100s
controllers:
  partition: prepost        # its hours are not charged
  max_time_seconds: 72_000
  billing_weights: {cpu: 0}
sections:
  long_training:            # --set jobs.train.resources.section=long_training
    qos: qos_gpu_h100-t4    # on few nodes
    max_time_seconds: 360_000
