#!/bin/bash
# Pretrain Llama 8B on 32 GPUs: 4 data x 2 tensor x 2 pipeline x 2 context parallel.
#
#   sbatch pretrain_4d.sbatch --data runs/web [FLAG...]
#   sbatch --nodes=16 pretrain_4d.sbatch --data runs/web --lr 1.5e-4
#   bash pretrain_4d.sbatch --dry-run
#
#SBATCH --job-name=pretrain
#SBATCH --nodes=4
#SBATCH --gpus-per-node=8
#SBATCH --exclusive
#SBATCH --mem=400G
#SBATCH --time=24:00:00
# After a time limit, a preemption or a node failure, this script starts again, from the newest checkpoint.
#SBATCH --requeue
#SBATCH --open-mode=append
# If a job that this one depends on fails, this one leaves the queue.
#SBATCH --kill-on-invalid-dep=yes
set -e

# Load your modules and activate your environment here, unless you have done so before sbatch.

# A dry run without token shards shows the memory and the speed, of this layout and of faster ones.
command=(run)
if [[ $* == *dry-run* && $* != *--data* ]]; then command=(plan --only-layouts); fi

flags=(
    --executor allocation  # start one rank per GPU of these nodes, with srun
    --batch-script "$0"    # a dry run checks the header above, and plans for it
    --requeue              # at the time limit, requeue this job if it has made progress
    --run-dir runs/pretrain
    --fill-allocation      # take the nodes, GPUs and memory that SLURM gives this job
    --tp 2                 # split each layer over two GPUs of a node
    --pp 2                 # split the layers into two stages, with the 1F1B schedule
    --cp 2                 # split each sequence, with ring attention
    # Data parallelism takes the remaining GPUs. The batch counts all of them, so more nodes leave it alone.
    --batch-size 512 --seq-len 8192
    --steps 38000 --lr 3e-4 --save-steps 250
)
# With exec, SLURM's SIGTERM reaches tokenmill, and the job has its exit code. Your flags come last, and win.
exec tokenmill "${command[@]}" llama-8b "${flags[@]}" "$@"
