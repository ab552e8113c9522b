"""A stand-in for a GPU under the real CUDA build of torch, and the cases that tools/null_gpu runs on it.

build      installs that build, and compiles stub.c: a CUDA runtime, cuBLAS and NCCL that run no kernel
device     Python's side of the stub: counters, the choice of attention, Triton's launches
compute    the mode in which the CPU computes every operation too; fused_attention does so for torch's kernels
rounding   bfloat16 and FP8 in Triton's interpreter, rounded as on a GPU
one_rank   one rank of a large world, alone in its process
replay     traces of all ranks, replayed under the blocking rules of NCCL and CUDA
cases      what a case is; worker runs those of every module cases_*.py
trials/    the parts of tools.faults.kernels
"""
