# LUMI (EuroHPC, CSC). NOT RUN THERE: see docs/reference/clusters.md. Copy it, and replace `project`.
# Source: https://docs.lumi-supercomputer.eu/runjobs/scheduled-jobs/partitions/ and runjobs/lumi_env/billing/
# Its GPUs are AMD's: they need the ROCm build of torch, with which tokenmill has not been tested.
account: project
poll_seconds: 30
scratch_in_memory: true     # /tmp counts against a job's memory
variables:
  NCCL_SOCKET_IFNAME: hsn   # else RCCL may choose an interface that does not connect the nodes
  NCCL_NET_GDR_LEVEL: PHB
cpu_jobs:
  partition: standard
  max_time_seconds: 172_800
  whole_nodes: true
  max_jobs: 100
  cores_per_node: 128
  memory_bytes_per_node: 240_000_000_000
  billing_weights: {node: 128}  # core-hours
gpu_jobs:
  partition: standard-g
  # Between nodes RCCL falls back to TCP without the plugin aws-ofi-rccl, built for the ROCm of your torch.
  # Use a container that has it, or name its folder:
  # setup: ['export LD_LIBRARY_PATH=/path/to/aws-ofi-rccl/lib${LD_LIBRARY_PATH:+:$LD_LIBRARY_PATH}']
  max_time_seconds: 172_800
  whole_nodes: true
  max_jobs: 200
  cores_per_node: 56
  gpus_per_node: 8          # SLURM counts each half of an MI250X
  hardware: mi250x  # describes one half
  memory_bytes_per_node: 515_000_000_000
  billing_weights: {node: 4}    # GPU-hours
controllers: &small
  partition: small          # billed by cores or by slices of 2 GB, whichever are more; only cores are counted here
  max_time_seconds: 259_200
  whole_nodes: false
  cores_per_node: 128
  memory_bytes_per_node: 240_000_000_000
  max_jobs: 200
  billing_weights: {cpu: 1}
sections:
  small: *small             # for a job that cannot fill a node: --set jobs.JOB.resources.section=small
