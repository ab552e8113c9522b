# NVIDIA H200 SXM5 with 141 GB, eight to a node. Peak, memory and links: NVIDIA's data sheet "H200 Tensor Core GPU".
name: h200
device_name: NVIDIA H200
peak_flops: {bfloat16: 989.0e+12, float16: 989.0e+12, float32: 67.0e+12, float64: 34.0e+12}  # dense, no sparsity
# Not from the data sheet: fitted to published end-to-end training speeds (tools.compare.plan shows the error), so they
# include all overhead that is not modelled. Large matmuls alone reach 0.6 to 0.7.
efficiency: 0.53
attention_efficiency: 0.32
memory_bytes: 150_110_000_000  # 143,156 MiB, as torch reports it; nvidia-smi shows 143,771
reserved_bytes: 4_000_000_000   # CUDA's context and NCCL's buffers
memory_bandwidth: 4.8e+12
devices_per_node: 8
node_bandwidth: 360.0e+9     # NVLink 4: 450 GB/s per direction, of which NCCL's rings reach about four fifths
network_bandwidth: 40.0e+9   # one port of 400 Gb/s for each GPU, 80 % usable
latency_seconds: 2.0e-5
launch_seconds: 6.0e-6
