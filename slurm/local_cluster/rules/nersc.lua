-- NERSC chooses the partition from the QOS and the constraint.
function find_fault(job)
    if job.features ~= "cpu" and job.features ~= "gpu" then
        return "a job needs --constraint=cpu or --constraint=gpu"
    end
    if job.qos ~= "regular" and job.qos ~= "shared" then
        return "a job needs --qos=regular or --qos=shared"
    end
    job.partition = job.qos .. "_" .. job.features
end
