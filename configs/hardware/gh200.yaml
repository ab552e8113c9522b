# NVIDIA GH200 with 96 GB of HBM3, four to a node. Peak and memory: NVIDIA's data sheet "GH200 Grace Hopper
# Superchip". Links: those of Alps (arXiv:2408.11556).
name: gh200
device_name: NVIDIA GH200 120GB  # the number is the memory of its CPU; single modules say 480GB
peak_flops: {bfloat16: 989.0e+12, float16: 989.0e+12, float32: 67.0e+12, float64: 34.0e+12}  # dense, no sparsity
# Those of the H100, which has the same GPU.
efficiency: 0.53
attention_efficiency: 0.32
memory_bytes: 102_000_000_000   # a little less than the 97,871 MiB that nvidia-smi shows
reserved_bytes: 4_000_000_000   # CUDA's context and NCCL's buffers
memory_bandwidth: 4.0e+12
devices_per_node: 4
node_bandwidth: 360.0e+9     # NVLink 4: 150 GB/s per direction to each of three GPUs, four fifths usable
network_bandwidth: 20.0e+9   # one port of 200 Gb/s for each GPU, 80 % usable
latency_seconds: 2.0e-5
launch_seconds: 6.0e-6
