"""The Snakemake plugin, with a worker that sees neither the project nor Snakemake, and a sandboxed neighbour.

The workflows in `workflows` are compared with `snakemake --cores`. Their line `# here:` names the rules that must stay.
"""

import csv
import importlib.metadata
import os
import re
import shutil
import signal
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest
from mutirao._bridge import Bridge
from nodes import until

base_tests = pytest.importorskip("snakemake.common.tests")

WORKFLOWS = Path(__file__).with_name("workflows")
SNAKEMAKE = [sys.executable, "-m", "snakemake", "--scheduler=greedy"]
PLUGIN = ["--executor=mutirao", "--jobs=8"]


@pytest.fixture(autouse=True)
def lab(isolation, remote_labs, program, tmp_path, monkeypatch):
    def node(*words):
        return subprocess.check_output([program, *words], text=True)

    def jobs(log):
        batch = re.search(r"jobs of batch (\S+)", log)[1]
        return bridge.ask({"TASK": "RECORDS", "BATCH": batch}).result()["JOBS"]

    variables = {**remote_labs, "TOKEN": "hunter2", "COLOUR": "green", "MAMBA_ROOT_PREFIX": tmp_path / "mamba"}
    for name, value in variables.items():
        monkeypatch.setenv(name, str(value))
    monkeypatch.chdir(tmp_path)
    bridge = Bridge(None)
    yield SimpleNamespace(node=node, jobs=jobs)
    bridge.end()


def snakemake(*words, cwd=None, code=0):
    ended = subprocess.run([*SNAKEMAKE, *words], cwd=cwd, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
    print(ended.stdout)
    assert ended.returncode == code
    return ended.stdout


def run(snakefile, *words, code=0):
    Path("Snakefile").write_text(snakefile)
    return snakemake(*PLUGIN, *words, code=code)


def stayed(log):
    return sorted(re.findall(r"rule (\w+) runs on this machine", log))


def files_in(project):
    paths = [path for path in project.rglob("*") if not {".snakemake", "__pycache__"} & set(path.parts)]
    return {str(path): (path.lstat().st_mode, path.is_file() and path.read_bytes()) for path in paths}


class TestBase(base_tests.TestWorkflowsLocalStorageBase):
    __test__ = True

    def get_executor(self):
        return "mutirao"

    def get_executor_settings(self):
        return None

    def get_assume_shared_fs(self):
        return False

    @pytest.fixture(autouse=True)
    def all_steps_are_jobs(self, lab, tmp_path):
        yield
        [log] = (path.read_text() for path in tmp_path.glob("*/.snakemake/log/*"))
        assert not stayed(log) and len(lab.jobs(log)) >= 5


@pytest.mark.parametrize("name", sorted(path.stem for path in WORKFLOWS.glob("*.smk")))
def test_a_workflow_gives_the_files_of_a_local_run_also_after_an_edit(name, lab, channel, tmp_path):
    def start(directory):
        shutil.rmtree(directory, ignore_errors=True)
        shutil.copytree(WORKFLOWS, directory)
        (directory / "environment.yaml").write_text(f"channels: ['{channel}']\ndependencies: [greet=1]\n")

    def edit():
        (project / "data/a.txt").write_text("plum\npear\nkiwi\nquince\n")
        (project / "data/c.txt").write_text("date\n")
        module = project / "scripts/counting.py"
        module.write_text(module.read_text().replace("text.split", "text.title().split"))

    project = tmp_path / "project"
    options = [f"--snakefile={name}.smk"]
    if name == "conda":
        options += ["--sdm=conda", f"--conda-prefix={tmp_path}/environments"]
    start(project)
    snakemake(*options, "--cores=2", cwd=project)
    first = files_in(project)
    edit()
    snakemake(*options, "--cores=2", cwd=project)
    second = files_in(project)

    here = sorted(" ".join(re.findall("# here:(.*)", (project / f"{name}.smk").read_text())).split())
    start(project)
    log = snakemake(*options, *PLUGIN, "--mutirao-local", cwd=project)
    assert (files_in(project), stayed(log)) == (first, here)
    edit()
    # While the lab's own worker is full, only the neighbour can run steps.
    blocker = None if here else lab.node("submit", "--local", "--slots=2", "--", "sleep", "600").split()[0]
    try:
        log = snakemake(*options, *PLUGIN, cwd=project)
    finally:
        if blocker:
            lab.node("job", "cancel", blocker)
    assert files_in(project) == second and set(stayed(log)) <= set(here)
    assert here or lab.jobs(log)


@pytest.fixture
def channel(tmp_path, monkeypatch):
    script = Path(__file__).parents[2] / "tests/fixtures/conda_channel.py"
    url = subprocess.check_output([sys.executable, script, tmp_path / "channel"], text=True).strip()
    for variable in "CONDA_CHANNELS", "CONDA_DEFAULT_CHANNELS":
        monkeypatch.setenv(variable, url)
    return url


def test_a_rule_gets_its_installed_versions_and_declared_variables(channel):
    Path("env.yaml").write_text(f"channels: ['{channel}']\ndependencies: [greet]\nvariables: {{MOOD: glad}}\n")
    Path("Snakefile").write_text('rule a:\n  output: "{x}"\n  conda: "env.yaml"\n  shell: "greet $MOOD > {output}"')
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("CONDA_PINNED_PACKAGES", "greet=1")
        snakemake("--sdm=conda", "--cores=1", "before")
    assert not stayed(snakemake("--sdm=conda", *PLUGIN, "after"))
    assert Path("before").read_text() == Path("after").read_text() == "hello glad from 1.0\n"


def test_a_hidden_program_gets_the_active_environment_or_keeps_its_step_here(lab, channel, tmp_path, monkeypatch):
    subprocess.run(["micromamba", "create", "-qy", "-p", tmp_path / "active", "-c", channel, "greet=1"], check=True)
    private = tmp_path / "private/sort"
    private.parent.mkdir()
    private.write_text("#!/bin/sh\necho mine\n")
    private.chmod(0o755)
    monkeypatch.setenv("CONDA_PREFIX", str(tmp_path / "active"))
    monkeypatch.setenv("PATH", f"{tmp_path}/active/bin:{private.parent}:{os.environ['PATH']}")
    Path("project").mkdir()
    monkeypatch.chdir("project")
    snakefile = """
rule all:
    input: "greeted", "sorted", "imported"
rule greet:
    output: "greeted"
    shell: "/usr/bin/nice greet Ana > {output} || true"
rule sort:
    output: "sorted"
    shell: "name=sort; echo theirs | $name > {output}"
rule launch:
    output: "imported"
    shell: "/usr/bin/nice python3 -c 'import tabulate; print(tabulate.__version__)' > {output}"
"""
    log = run(snakefile)
    expected = ["hello Ana from 1.0\n", "mine\n", importlib.metadata.version("tabulate") + "\n"]
    assert [Path(name).read_text() for name in ("greeted", "sorted", "imported")] == expected
    assert stayed(log) == ["sort"]

    def is_kept_in_the_lab(log):
        return [bool(job.get("LOCAL")) for job in lab.jobs(log) if "conda" in job["PARAMS"]]

    assert is_kept_in_the_lab(log) == [True]
    assert is_kept_in_the_lab(run(snakefile, "--force", "greeted", "--mutirao-share-environment")) == [False]


def test_resources_become_requirements_and_benchmarks_return(lab):
    log = run("""
rule train:
    output: "model"
    threads: 16
    resources: gpu=1, runtime="2h", mem_mb=1
    benchmark: repeat("times.tsv", 2)
    shell: "sleep 0.2; echo $CUDA_VISIBLE_DEVICES > {output}; seq 10000"
""")
    job = lab.jobs(log)[-1]
    assert (job["SLOTS"], job["TIMEOUT_MS"], job["PARAMS"]["command"][2]) == (2, 7_200_000, "train")
    assert Path("model").read_text() == "0\n" and "takes 2 instead of 16 slots" in log and log.count("\n77\n") == 2
    rows = csv.DictReader(Path("times.tsv").read_text().splitlines(), delimiter="\t")
    assert [float(row["s"]) >= 0.2 for row in rows] == [True, True]


def test_a_failed_step_leaves_its_log_and_no_output():
    snakefile = """
rule all:
    input: "a.out", "b.out"
rule fail:
    output: "{name}.out"
    log: "{name}.log"
    shell: "echo half > {output}; echo ${{JOB_ID:+remote}} reason > {log}; exit 3"
"""
    run(snakefile, "--keep-going", "--jobs=1", code=1)
    # Only the first failure is checked on this machine.
    assert sorted(path.read_text() for path in Path().glob("?.*")) == ["reason\n", "remote reason\n"]


def test_the_values_of_envvars_stay_in_the_lab_and_out_of_listings(lab):
    log = run('envvars: "TOKEN"\nrule a:\n  output: "a"\n  params: os.getenv("TOKEN")\n  shell: "echo {params} > a"')
    [job] = lab.jobs(log)
    assert Path("a").read_text() == "hunter2\n" and job["LOCAL"] and "hunter2" not in str(job["PARAMS"])


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGKILL])
def test_an_interruption_cancels_the_jobs(lab, number):
    def statuses():
        return sorted(job["STATUS"] for job in lab.jobs(log.read_text())) if "batch" in log.read_text() else []

    log = Path("log")
    Path("Snakefile").write_text('rule wait:\n  output: "{name}"\n  shell: "sleep 300"')
    with log.open("w") as file:
        process = subprocess.Popen(
            [*SNAKEMAKE, *"abcde", *PLUGIN],
            stderr=file,
            start_new_session=True,
            preexec_fn=lambda: signal.signal(signal.SIGINT, signal.SIG_DFL),
        )
    try:
        until("both labs are full", lambda: statuses() == ["QUEUED", *["RUNNING"] * 4])
    finally:
        os.killpg(process.pid, number)
    assert process.wait() != 0
    until("all are cancelled", lambda: statuses() == ["CANCELLED"] * 5)
