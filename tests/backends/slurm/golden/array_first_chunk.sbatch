#!/bin/bash

# Parameters
#SBATCH --account=lab
#SBATCH --array=0-10%11
#SBATCH --comment=tokenmill:00000000
#SBATCH --cpus-per-task=2
#SBATCH --exclude=n7
#SBATCH --export=PATH,HOME,USER,LANG,LC_ALL,SHELL,TMPDIR,MODULESHOME,MODULEPATH,HF_HOME
#SBATCH --job-name=web.filter-00000000-c0
#SBATCH --mem-per-cpu=1907M
#SBATCH --no-requeue
#SBATCH --nodes=1
#SBATCH --ntasks=1
#SBATCH --open-mode=append
#SBATCH --output='/scratch/run 1/100%%/jobs/filter-0123456789/submissions/00000000/chunk0.%A_%a.out'
#SBATCH --partition=cpu
#SBATCH --signal=B:USR1@90
#SBATCH --time=60

# setup
test -r "$MODULESHOME/init/bash" && . "$MODULESHOME/init/bash"
type module >/dev/null 2>&1 || { own_path=$PATH; . /etc/profile; PATH=$own_path:$PATH; }
module load python/3.11
export NOTE='two words'
export OMP_NUM_THREADS=1

# command
export SUBMITIT_EXECUTOR=slurm
exec /opt/python/bin/python -P -u -m tokenmill.executors.worker --job-folder '/scratch/run 1/100%/jobs/filter-0123456789' --launch 00000000 --first-task 0 --num-tasks 16 --signal-seconds 90
