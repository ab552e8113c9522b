#!/bin/bash
# Continue a run with the options that it had, from its newest checkpoint or from an earlier one.
#
#   sbatch resume.sbatch runs/pretrain [FLAG...]
#   sbatch resume.sbatch runs/pretrain --from-step 20000 --lr 1e-4
#   bash resume.sbatch runs/pretrain --dry-run
#
# `tokenmill status runs/pretrain --checkpoints` lists the steps.
# A training continues on the nodes that you ask sbatch for, which may be more or fewer than it had.
#SBATCH --job-name=resume
#SBATCH --nodes=4
#SBATCH --gpus-per-node=8
#SBATCH --exclusive
#SBATCH --mem=400G
#SBATCH --time=24:00:00
# After a requeue, the job continues the saved run. With --from-step, it does not go back again.
#SBATCH --requeue
#SBATCH --open-mode=append
# If a job that this one depends on fails, this one leaves the queue.
#SBATCH --kill-on-invalid-dep=yes
set -e

# Load your modules and activate your environment here, unless you have done so before sbatch.

# Without a run's name first, this is the run of pretrain_4d.sbatch.
if [[ $# == 0 || $1 == -* ]]; then
    # Before that run has started, all of its plan is left. (Under sbatch, $0 is a copy in SLURM's spool.)
    if [[ $* =~ dry-run|--smoke-test && ! -e runs/pretrain && -z $SLURM_JOB_ID ]]; then
        echo "runs/pretrain has not started, so this checks pretrain_4d.sbatch" >&2
        exec bash "$(dirname "$0")/pretrain_4d.sbatch" "$@"
    fi
    set -- runs/pretrain "$@"
fi

flags=(
    --executor allocation  # start the ranks or workers on these nodes, with srun
    --requeue              # at the time limit, requeue this job if it has made progress
    --fill-allocation      # take the nodes, GPUs and memory that SLURM gives this job
)
# A dry run checks the header above, and plans for it. A run's frozen code may not know this option.
if [[ -z $SLURM_JOB_ID ]]; then flags+=(--batch-script "$0"); fi
# With exec, SLURM's SIGTERM reaches tokenmill, and the job has its exit code. Your flags come last, and win.
exec tokenmill resume "${flags[@]}" "$@"
