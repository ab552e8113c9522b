# NVIDIA A100 SXM4 with 80 GB, eight to a node, as in DGX A100. Peak, memory and links: NVIDIA's data sheet "A100 Tensor
# Core GPU" and the user guide of DGX A100.
name: a100
device_name: NVIDIA A100-SXM4-80GB
peak_flops: {bfloat16: 312.0e+12, float16: 312.0e+12, float32: 19.5e+12, float64: 9.7e+12}  # dense, no sparsity
efficiency: 0.68  # fitted as in h100.yaml
attention_efficiency: 0.50
memory_bytes: 85_200_000_000
reserved_bytes: 4_000_000_000
memory_bandwidth: 2.04e+12
devices_per_node: 8
node_bandwidth: 240.0e+9     # NVLink 3: 300 GB/s per direction, 80 % usable
network_bandwidth: 20.0e+9   # one port of 200 Gb/s for each GPU, 80 % usable
latency_seconds: 2.0e-5
launch_seconds: 6.0e-6
