# NVIDIA B200 with 180 GB, eight to a node, as in DGX B200. Peak, memory and links: NVIDIA's data sheets of Blackwell
# and of DGX B200.
name: b200
device_name: NVIDIA B200
peak_flops: {bfloat16: 2250.0e+12, float16: 2250.0e+12, float32: 75.0e+12, float64: 37.0e+12}  # dense, no sparsity
# Assumed, and not compared with any training: somewhat below those of the H100, since power limits the tensor cores.
efficiency: 0.48
attention_efficiency: 0.26
memory_bytes: 191_500_000_000   # 178.35 GiB, as torch reports it
reserved_bytes: 4_000_000_000   # CUDA's context and NCCL's buffers
memory_bandwidth: 7.7e+12
devices_per_node: 8
node_bandwidth: 720.0e+9     # NVLink 5: 900 GB/s per direction, of which NCCL's rings reach about four fifths
network_bandwidth: 40.0e+9   # one port of 400 Gb/s for each GPU, 80 % usable
latency_seconds: 2.0e-5
launch_seconds: 6.0e-6
