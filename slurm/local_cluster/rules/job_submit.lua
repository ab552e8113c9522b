-- The two functions that slurmctld calls. A profile's own file comes before this one, and defines find_fault.
function slurm_job_submit(job, partitions, user)
    local fault = find_fault(job)
    if fault then
        slurm.log_user(fault)
        return slurm.ERROR
    end
    return slurm.SUCCESS
end

function slurm_job_modify(request, job, partitions, user)
    return slurm.SUCCESS
end
