"""Support for gangs: jobs whose ranks start, work and fail together, as in distributed training.

roll_call        the rendezvous of the ranks at startup
gpu_health       checks the ranks' GPUs, by running ``gpu_probe``
hang             a watchdog that detects a hang, helped by ``flight_recorder``
nccl_log         reads from NCCL's log which transport it has chosen
fabric           compares that transport with the node's fast network
ending           records a rank's error before its cleanup, and ends its process under NCCL
"""
