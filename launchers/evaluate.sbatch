#!/bin/bash
# Score a model or the checkpoints of a training on benchmarks, sharded over 8 GPUs.
#
#   sbatch evaluate.sbatch --model runs/pretrain --items high-signal [FLAG...]
#   bash evaluate.sbatch --dry-run
#
#SBATCH --job-name=evaluate
#SBATCH --nodes=1
#SBATCH --gpus-per-node=8
#SBATCH --exclusive
#SBATCH --mem=400G
#SBATCH --time=4:00:00
# After a time limit, a preemption or a node failure, this script starts again, and finished shards are kept.
#SBATCH --requeue
#SBATCH --open-mode=append
# If a job that this one depends on fails, this one leaves the queue.
#SBATCH --kill-on-invalid-dep=yes
set -e

# Load your modules and activate your environment here, unless you have done so before sbatch.

# A dry run or a smoke test without a model or benchmarks takes a small model and the sample.
if [[ $* =~ dry-run|--smoke-test && $* != *--model* ]]; then set -- --model HuggingFaceTB/SmolLM2-135M "$@"; fi
if [[ $* =~ dry-run|--smoke-test && $* != *--items* ]]; then set -- --items sample://items "$@"; fi

flags=(
    --executor allocation  # start one worker per GPU of these nodes, with srun
    --batch-script "$0"    # a dry run checks the header above, and plans for it
    --requeue              # at the time limit, requeue this job if it has made progress
    --run-dir runs/evaluate
    --fill-allocation      # take the nodes, GPUs and memory that SLURM gives this job
    # Divide the items into 16 shards for each checkpoint. A worker loads the whole model, and takes shards.
    --set jobs.evaluate.sharding.mode=count --set jobs.evaluate.sharding.count=16
)
# With exec, SLURM's SIGTERM reaches tokenmill, and the job has its exit code. Your flags come last, and win.
exec tokenmill run evaluate "${flags[@]}" "$@"
