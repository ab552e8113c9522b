# GPU nodes with InfiniBand. NOT RUN ON ONE: see docs/reference/gpus.md. example.yaml explains the other keys.
# Source: https://docs.nvidia.com/deeplearning/nccl/user-guide/docs/env.html
# NCCL needs no plugin for it, only libibverbs.
partition: cpu
gpu_partition: gpu
network_interface: ib0      # for the rendezvous; leave it out if `ip address` does not list it
variables:
  NCCL_IB_HCA: mlx5         # a prefix of the adapters in `ibstat`; "=mlx5_0,mlx5_1" names them exactly
gpu_jobs:
  flags: {propagate: NONE}  # a login node's limit on locked memory is often too low for RDMA
  srun_args: [--propagate=NONE]
