"""Runs typical job scripts with `sbatch`, then with the command that our warning suggests, and compares the files."""

import shutil
from pathlib import Path

from slurm_cluster import run, shell, wait_for_empty_queue, write

MODULES = """for init in /usr/share/{modules,lmod/lmod}/init/bash; do [ ! -e $init ] || { . $init; break; }; done
module use ~/modules; module load sim/1"""

SQUARE = "echo $SLURM_ARRAY_TASK_ID > input; sleep 2; echo $(($(cat input) ** 2))"
MEET = "touch $SLURM_ARRAY_TASK_ID.began; until [ $(ls *.began | wc -l) = {} ]; do sleep 0.1; done"
SIZE = "echo $SLURM_{NTASKS,CPUS_PER_TASK,CPUS_ON_NODE,JOB_CPUS_PER_NODE,MEM_PER_NODE,NNODES,PROCID,JOB_NAME}"
POOL = "import os, multiprocessing as m; n=int(os.environ['SLURM_CPUS_PER_TASK']); print(m.Pool(n).map(abs, range(n)))"

# The options and the body of each script.
SCRIPTS = {
    "array": ("--array=1-5:2,8%2", "echo $SLURM_ARRAY_TASK_ID of $SLURM_ARRAY_TASK_COUNT"),
    "scratch": ("-a 1-3", f"mkdir -p ~/scratch/$SLURM_JOB_ID; cd ~/scratch/$SLURM_JOB_ID; {SQUARE}"),
    "tmpdir": ("-a 1-3", f"cd $SLURM_TMPDIR; {SQUARE}"),
    "prolog": ("", "cd /run/local/$SLURM_JOB_ID; echo entered"),
    "submit-dir": ("", 'cd /; cd "$SLURM_SUBMIT_DIR"; echo 42 > result'),
    "size": ("-n 1 -c 2 --mem=200M -t 2", f"{SIZE}; srun -c 2 bash -c '{SIZE}'"),
    "threads": ("-c 3", f'python3 -c "{POOL}"'),
    "srun": ("-a 1-4", f"srun timeout 30 sh -c '{MEET.format(4)}'; echo met"),
    "tasks": ("-n 3", "srun printenv SLURM_PROCID | sort"),
    "steps": ("-n 2", "for part in a b; do srun -Q -n 1 --exclusive echo $part > $part & done; wait"),
    "mpirun": ("-n 2 -a 1-2", f"mpirun timeout 30 sh -c '{MEET.format(2)}; echo $OMPI_COMM_WORLD_RANK' | sort"),
    "nodelist": ("", "[ $(scontrol show hostnames $SLURM_JOB_NODELIST) = $(hostname) ]; echo here"),
    "modules": ("", "sim; module swap sim sim/2 2>/dev/null; sim; module purge; command -v sim || echo none"),
    "gpus": ("-p gpu --gres=gpu:1 -a 1-2", f"srun timeout 30 sh -c '{MEET.format(2)}; touch gpu$CUDA_VISIBLE_DEVICES'"),
}


def results(name: str, line: str) -> dict[str, str]:
    options, body = SCRIPTS[name]
    output = "out-%a" if "-a" in options else "out"
    write("project/job.sh", f"#!/bin/bash\n#SBATCH {options}\n#SBATCH -o {output}\nset -e\n{body}\n")
    done = run(f"{MODULES}; cd project; {line}")
    files = {path.name: path.read_text() for path in Path("project").iterdir()}
    assert done.returncode == 0, (name, line, done.stderr, files)
    assert ("$JOB_ID" in done.stderr) == (name == "prolog" and "--env" in line), done.stderr
    shutil.rmtree("project")
    return files


def compare() -> None:
    for version in "12":
        write(f"sim{version}/sim", f"#!/bin/sh\necho version {version} with $SIM_TABLES tables\n")
        lines = f"prepend-path PATH {Path.cwd()}/sim{version}\nsetenv SIM_TABLES tables-of-{version}"
        write(f"modules/sim/{version}", f"#%Module\n{lines}\n")
    wait_for_empty_queue()
    # The nodes claim more cores than the machine has, so Open MPI cannot bind to them.
    expected = {name: results(name, "OMPI_MCA_hwloc_base_binding_policy=none sbatch --wait job.sh") for name in SCRIPTS}
    kinds = "--sbatch '-t 20 -c 4 --export=NONE' --sbatch '-p gpu -t 20 -n 2 --gres=gpu:2'"
    shell(f"{MODULES}; node up --slurm 2 {kinds} --end-when-idle 5m; ! grep -r tables-of state/mutirao/*/*.json")
    for name in SCRIPTS:
        assert "gpu" not in shell("squeue --noheader --format=%P")
        warning = results(name, "node submit --delay 1d -- ./job.sh 2>warning")["warning"]
        line = next(line for line in warning.splitlines() if line.startswith("  mutirao "))
        # The stored modules must be enough.
        line = line.replace("mutirao submit", "mutirao submit --wait")
        line = line.replace("--inherit-env ", "--inherit-env=false ")
        found = results(name, line)
        assert found == expected[name], (line, found, expected[name])
        print(f"  {name}: as under sbatch")
    for launcher in ("srun -n 2", "mpirun -np 2"):
        assert shell(f"node submit --wait --slots 2 -- {launcher} echo a") == "a\na\n"
    assert "version 2" in shell("node each 'module swap sim sim/{}; sim' ::: 2")
