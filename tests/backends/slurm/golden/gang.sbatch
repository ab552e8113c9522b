#!/bin/bash

# Parameters
#SBATCH --account=lab
#SBATCH --comment=tokenmill:00000000
#SBATCH --cpus-per-task=8
#SBATCH --dependency=afterok:43
#SBATCH --exclude=n7
#SBATCH --export=PATH,HOME,USER,LANG,LC_ALL,SHELL,TMPDIR,MODULESHOME,MODULEPATH,HF_HOME
#SBATCH --gpus-per-task=1
#SBATCH --job-name=web.train-00000000-c0
#SBATCH --kill-on-invalid-dep=yes
#SBATCH --mem-per-cpu=7629M
#SBATCH --ntasks=4
#SBATCH --open-mode=append
#SBATCH --output='/scratch/run 1/100%%/jobs/train-0123456789/submissions/00000000/chunk0.%j.out'
#SBATCH --partition=gpu
#SBATCH --requeue
#SBATCH --signal=USR1@90
#SBATCH --time=1440

# setup
test -r "$MODULESHOME/init/bash" && . "$MODULESHOME/init/bash"
type module >/dev/null 2>&1 || { own_path=$PATH; . /etc/profile; PATH=$own_path:$PATH; }
module load python/3.11
export NOTE='two words'
export OMP_NUM_THREADS=1

# command
export SUBMITIT_EXECUTOR=slurm
unset ${!SLURM_GPUS_PER_TASK*} ${!SLURM_TRES_PER_TASK*} ${!SLURM_TRES_BIND*}
exec /opt/python/bin/python -P -u -m tokenmill.backends.slurm.supervisor --job-folder '/scratch/run 1/100%/jobs/train-0123456789' --launch 00000000 --segment 0 --signal-seconds 90 --notice USR1 --poll-seconds 10 --spare-nodes 0 -- \
    srun --export=ALL --kill-on-bad-exit=1 --ntasks=4 --cpus-per-task=8 --mpi=none /opt/python/bin/python -P -u -m tokenmill.executors.worker --job-folder '/scratch/run 1/100%/jobs/train-0123456789' --launch 00000000 --first-task 0 --num-tasks 4 --signal-seconds 90 --segment 0
