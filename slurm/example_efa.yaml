# GPU instances of AWS with EFA. NOT RUN ON ONE: see docs/reference/gpus.md. example.yaml explains the other keys.
# Source: https://github.com/aws/aws-ofi-nccl, doc/efa-env-var.md
# From libfabric 1.18 and aws-ofi-nccl 1.7 on, EFA needs no tuning variables.
partition: cpu
gpu_partition: gpu
gpu_jobs:
  setup:                    # the folders of the EFA installer; some systems have lib64 or lib/x86_64-linux-gnu
    - export LD_LIBRARY_PATH=/opt/amazon/ofi-nccl/lib:/opt/amazon/efa/lib${LD_LIBRARY_PATH:+:$LD_LIBRARY_PATH}
variables:
  NCCL_NET_PLUGIN: ofi      # loads libnccl-net-ofi.so; leave it out if the folder has only libnccl-net.so
