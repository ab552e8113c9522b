"""A mesh of ranks with named axes, and the forms of parallelism that are built on it.

The axes are pipeline (pp), data (dp), context (cp) and tensor (tp) parallelism. Expert parallelism (ep)
reuses the ranks of dp × cp.

    mesh            rank ◄──► (pp, dp, cp, tp)
      │ lists of ranks
    collectives     process groups and their collectives; the only module that calls torch.distributed
      │ groups
    layout                one rank's groups, and the placement of its parameter shards
    devices               the device and dtype of a job
    gpu_check             selects a task's device and tests its GPU
    core_binding          binds a rank to the cores near its GPU
    rendezvous            lets the ranks find each other, and waits for all of them
    addresses             this node's network addresses, and routes to another node
    parts                 sharding arithmetic, without torch
    autograd_collectives  differentiable collectives
    tensor_parallel       shards heads, channels and the vocabulary, and sequences between the layers
    linear                matmuls whose weight gradients go straight into their buckets
    data_parallel         gradients in flat buckets, reduced over dp × cp during the backward pass
    sharded_weights       parameters sharded over dp × cp, gathered unit by unit (FSDP)
    sharded_gradients     gradients reduce-scattered unit by unit in every microbatch (ZeRO-2)
    unit_passes           the order in which a pass gathers, frees and reduces its units
    context_parallel      shards sequences; keys and values circulate over the cp ranks (ring attention)
    ring_tiles            the queries and keys of each step of ring attention
    expert_parallel       dispatches tokens to the ranks that hold their experts, and back
    pipeline_parallel     runs a schedule over chunks of layers
    schedule              pipeline schedules as data, without torch

An axis of size one runs the same code as a larger one.

>>> from tokenmill.parallel.mesh import Mesh
>>> mesh = Mesh(dp=2, tp=2)
>>> mesh.world_size, mesh.coordinate(3)["dp"], mesh.peers(3, ("tp",))
(4, 1, (2, 3))
"""
