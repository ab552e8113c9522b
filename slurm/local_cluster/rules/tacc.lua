-- TACC gives out nodes, and takes no request for their memory or GPUs.
function find_fault(job)
    if job.min_nodes == slurm.NO_VAL then
        return "--nodes is required"
    end
    if job.min_mem_per_cpu or job.min_mem_per_node then
        return "--mem is not available"
    end
    if string.find((job.tres_per_node or "") .. (job.tres_per_task or ""), "gpu") then
        return "--gres and --gpus-per-task are not supported"
    end
end
