# GPU nodes with HPE Slingshot. NOT RUN ON ONE: see docs/reference/gpus.md. example.yaml explains the other keys.
# Source: https://github.com/HewlettPackard/shs-ccl-docs, nccl/nccl_tuning_guide.md
# If your centre has a module for NCCL, load that and delete `variables`, which would replace its values.
partition: cpu
gpu_partition: gpu
gpu_jobs:
  setup:
    - module load libfabric
    - export LD_LIBRARY_PATH=/path/to/aws-ofi-nccl/lib${LD_LIBRARY_PATH:+:$LD_LIBRARY_PATH}
  srun_args: [--network=disable_rdzv_get]  # alt_read needs it
variables:
  NCCL_SOCKET_IFNAME: hsn
  NCCL_CROSS_NIC: "1"
  NCCL_NET_GDR_LEVEL: PHB
  FI_MR_CACHE_MONITOR: userfaultfd
  FI_CXI_DISABLE_HOST_REGISTER: "1"
  FI_CXI_DEFAULT_CQ_SIZE: "131072"
  FI_CXI_DEFAULT_TX_SIZE: "2048"
  FI_CXI_RX_MATCH_MODE: hybrid
  FI_CXI_RDZV_PROTO: alt_read
  FI_CXI_RDZV_EAGER_SIZE: "0"
  FI_CXI_RDZV_GET_MIN: "0"
  FI_CXI_RDZV_THRESHOLD: "0"
