#!/bin/bash
# From a web crawl to token shards: extract, filter, deduplicate with MinHash, tokenize.
#
#   sbatch process_crawl.sbatch --data "CRAWL/*.warc.gz" [FLAG...]
#   bash process_crawl.sbatch --dry-run
#
#SBATCH --job-name=process-crawl
#SBATCH --nodes=4
#SBATCH --exclusive
#SBATCH --mem=200G
#SBATCH --time=12:00:00
# After a time limit, a preemption or a node failure, this script starts again, and finished shards are kept.
#SBATCH --requeue
#SBATCH --open-mode=append
# If a job that this one depends on fails, this one leaves the queue.
#SBATCH --kill-on-invalid-dep=yes
set -e

# Load your modules and activate your environment here, unless you have done so before sbatch.

# A dry run or a smoke test without a crawl takes the sample.
if [[ $* =~ dry-run|--smoke-test && $* != *--data* ]]; then set -- --data sample://pages "$@"; fi

flags=(
    --executor allocation  # start workers on the cores of these nodes, with srun
    --batch-script "$0"    # a dry run checks the header above, and plans for it
    --requeue              # at the time limit, requeue this job if it has made progress
    --run-dir runs/web
    # MinHash as in FineWeb, for documents that are about 75 % similar
    --ngram-size 5 --num-bands 14 --hashes-per-bucket 8
)
# A new tokenizer is trained, unless --tokenizer OWNER/NAME names one.
if [[ $* != *--tokenizer* ]]; then flags+=(--vocab-size 32768); fi
# With exec, SLURM's SIGTERM reaches tokenmill, and the job has its exit code. Your flags come last, and win.
exec tokenmill run web "${flags[@]}" "$@"
