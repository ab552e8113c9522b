-- Jean Zay gives memory in proportion to the cores, and its H100 nodes only by their constraint.
function find_fault(job)
    if job.min_mem_per_cpu or job.min_mem_per_node then
        return "memory cannot be requested; ask for more cores"
    end
    if job.partition == "gpu_p6" and job.features ~= "h100" then
        return "partition gpu_p6 needs --constraint=h100"
    end
end
