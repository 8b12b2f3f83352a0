"""The Snakemake plugin, with a worker that sees neither the project nor Snakemake, and a sandboxed neighbour.

The workflows in `workflows` are compared with `snakemake --cores`. Their line `# here:` names the rules that must stay,
and `# lab:` says why a neighbour cannot run all steps.
"""

import bz2
import csv
import functools
import gzip
import importlib.metadata
import lzma
import os
import re
import shutil
import signal
import subprocess
import sys
import zipfile
from pathlib import Path
from types import SimpleNamespace

import pytest
from mutirao._cluster._bridge import Bridge
from nodes import until

base_tests = pytest.importorskip("snakemake.common.tests")
content = pytest.importorskip("snakemake_executor_plugin_mutirao._content")
privacy = pytest.importorskip("snakemake_executor_plugin_mutirao._privacy")

WORKFLOWS = Path(__file__).with_name("workflows")
SNAKEMAKE = [sys.executable, "-m", "snakemake", "--scheduler=greedy"]
PLUGIN = ["--executor=mutirao", "--jobs=8"]


@pytest.fixture(autouse=True)
def lab(isolation, remote_labs, program, tmp_path, monkeypatch):
    def node(*words):
        return subprocess.check_output([program, *words], text=True)

    variables = {**remote_labs, "TOKEN": "hunter2", "COLOUR": "green", "MAMBA_ROOT_PREFIX": tmp_path / "mamba"}
    # No workflow names the first, and the plugin's own script has a variable like the second.
    variables.update(SHADE="dark", project="mine")
    for name, value in variables.items():
        monkeypatch.setenv(name, str(value))
    monkeypatch.chdir(tmp_path)
    bridge = Bridge(None)
    yield SimpleNamespace(node=node, jobs=functools.partial(jobs_of, bridge))
    bridge.end()


def jobs_of(bridge, log):
    batch = re.search(r"jobs of batch (\S+)", log)[1]
    return bridge.ask({"TASK": "RECORDS", "BATCH": batch}).result()["JOBS"]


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


def counts(log):
    """The remote, local and repeated steps."""
    [found] = re.findall(r"steps: (\d+) remote, (\d+) local, (\d+) repeated", log)
    return tuple(map(int, found))


def write(files):
    for name, text in files.items():
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).write_text(text)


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

    text = (project / f"{name}.smk").read_text()
    here = sorted(" ".join(re.findall("# here:(.*)", text)).split())
    start(project)
    log = snakemake(*options, *PLUGIN, "--mutirao-local", cwd=project)
    assert (files_in(project), stayed(log)) == (first, here)
    edit()
    # While the lab's own worker is full, only the neighbour can run steps.
    needs_lab = here or "# lab:" in text
    blocker = None if needs_lab else lab.node("submit", "--local", "--slots=2", "--", "sleep", "600").split()[0]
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


def test_steps_wait_for_the_lab_and_one_note_names_the_option_for_neighbours(lab, monkeypatch):
    monkeypatch.delenv("NODE_NEIGHBOURS")
    blocker = lab.node("submit", "--local", "--slots=2", "--", "sleep", "600").split()[0]
    Path("Snakefile").write_text('rule where:\n  output: "{n}"\n  shell: "echo ${{JOB_CONFINED:-0}} > {output}"')
    with subprocess.Popen([*SNAKEMAKE, *PLUGIN, "a", "b"], stderr=subprocess.PIPE, text=True) as running:
        try:
            assert any("--mutirao-neighbours" in line for line in running.stderr)
        finally:
            lab.node("job", "cancel", blocker)
        assert "--mutirao-neighbours" not in running.stderr.read()
    assert [Path(name).read_text() for name in "ab"] == ["0\n", "0\n"]


def test_a_hidden_program_gets_the_active_environment_or_keeps_its_step_here(lab, channel, tmp_path, monkeypatch):
    subprocess.run(["micromamba", "create", "-qy", "-p", tmp_path / "active", "-c", channel, "greet=1"], check=True)
    private = tmp_path / "private/sort"
    private.parent.mkdir()
    # It reads its input, or the `echo` before it could die of SIGPIPE.
    private.write_text("#!/bin/sh\nread -r line\necho mine\n")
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
        return [bool(job.get("LOCAL") or job.get("LAB_ONLY")) for job in lab.jobs(log) if "conda" in job["PARAMS"]]

    assert is_kept_in_the_lab(log) == [False]
    monkeypatch.delenv("NODE_NEIGHBOURS")
    assert is_kept_in_the_lab(run(snakefile, "--force", "greeted")) == [True]
    assert is_kept_in_the_lab(run(snakefile, "--force", "greeted", "--mutirao-neighbours")) == [False]


def test_steps_get_the_projects_own_programs_and_its_editable_package(lab, tmp_path, monkeypatch):
    subprocess.run(["/usr/bin/python3", "-m", "venv", "--without-pip", ".venv"], check=True)
    [site] = Path(".venv").glob("lib/*/site-packages")
    snakefile = """
import allocator
rule all:
    input: "shouted", "found"
rule shout:
    output: "shouted"
    shell: "echo hello | shout > {output}"
rule find:
    output: "found"
    shell: "python -c 'import study; print(study.total())' > {output}"
"""
    total = "def total(): return open(__file__.replace('src/study/__init__.py', 'data/' + 'a.txt')).read()"
    write(
        {
            "bin/shout": "#!/bin/sh\ntr a-z A-Z\n",
            "src/study/__init__.py": total,
            "data/a.txt": "10",
            site / "study.pth": f"{tmp_path}/src",
            ".venv/bin/stray": "",
            ".other/site-packages/allocator.py": "import os; os.environ['_RJEM_MALLOC_CONF'] = 'narenas:1'",
        }
    )
    Path("bin/shout").chmod(0o755)
    monkeypatch.setenv("VIRTUAL_ENV", f"{tmp_path}/.venv")
    monkeypatch.setenv("PATH", f"{tmp_path}/bin:{tmp_path}/.venv/bin:{os.environ['PATH']}")
    log = run("import sys; sys.path.append('.other/site-packages')" + snakefile)
    assert [Path(name).read_text() for name in ("shouted", "found")] == ["HELLO\n", "10\n"]
    assert not stayed(log) and "_RJEM" not in log and "inputs of the rule" in log


def test_resources_become_requirements_and_benchmarks_return(lab):
    log = run("""
rule train:
    output: "model"
    threads: 16
    resources: gpu=1, runtime="2h", mem_mb=1
    benchmark: repeat("times.tsv", 2)
    shell: "sleep 0.2; echo $CUDA_VISIBLE_DEVICES {threads} $OMP_NUM_THREADS > {output}; seq 10000"
""")
    job = lab.jobs(log)[-1]
    assert (job["SLOTS"], job["TIMEOUT_MS"], job["PARAMS"]["command"][2]) == (2, 7_200_000, "train")
    assert job["MEMORY"] == 10**6
    assert Path("model").read_text() == "0 2 2\n" and "takes 2 instead of 16 slots" in log and log.count("\n77\n") == 2
    rows = csv.DictReader(Path("times.tsv").read_text().splitlines(), delimiter="\t")
    assert [float(row["s"]) >= 0.2 for row in rows] == [True, True]


def test_gpu_memory_and_preemption_are_requested_as_for_other_executors(lab):
    snakefile = """
rule by_flag:
    input: "first"
    output: "second"
    resources: gres="gpu:a100:1"
    shell: "echo $CUDA_VISIBLE_DEVICES > {output}"
rule by_resource:
    output: "first"
    resources: preemptible=True
    shell: "touch {output}"
rule shared:
    output: "third"
    resources: gpu_mem=config.get("size")
    shell: "touch {output}"
"""
    log = run(snakefile, "--preemptible-rules", "by_flag")
    assert [job.get("PREEMPTIBLE") for job in lab.jobs(log)] == [True, True] and Path("second").read_text() == "0\n"
    assert "gpu_mem is 'much'" in run(snakefile, "third", "--config", "size=much", code=1)
    assert "no worker can run it" in run(snakefile, "third", "--config", "size=900GB")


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
    assert Path("a").read_text() == "hunter2\n" and job["LAB_ONLY"] and "hunter2" not in str(job["PARAMS"])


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


# What a worker does in its own namespaces before it starts, and the command that then starts it.
WORKERS = {
    "plain": ("true", ""),
    "unprivileged": ("true", "unshare --map-user=1000 --map-group=1000"),
    "no namespaces": ("true", "setpriv --bounding-set=-all --inh-caps=-all"),
    "no observer": ("true", f"/usr/bin/python3 {Path(__file__).with_name('without_ptrace.py')}"),
}


@pytest.fixture
def alone(nodes, tmp_path, monkeypatch):
    """Starts a lab without neighbours, whose worker does not see `projects`, and enters a project in that."""

    def start(kind="plain"):
        monkeypatch.delenv("NODE_SECRET_FILE")
        master = nodes.master("alone")
        monkeypatch.setenv("NODE_TO", master.address)
        (tmp_path / "projects/one").mkdir(parents=True)
        prepare, launcher = WORKERS[kind]
        hide = f"mount -t tmpfs none {tmp_path}/projects"
        script = f'mkdir -p $XDG_STATE_HOME && {hide} && {prepare} && exec {launcher} "$@"'
        through = ["unshare", "-rm", "sh", "-c", script, "sh"]
        nodes.worker(master, "far", "--slots=2", env={"PATH": "/usr/bin:/bin"}, through=through)
        monkeypatch.chdir(tmp_path / "projects/one")

    return start


def records(log):
    bridge = Bridge(None)
    try:
        return jobs_of(bridge, log)
    finally:
        bridge.end()


def test_a_repair_serves_the_later_steps_of_its_rule_in_the_lab(alone):
    alone()
    names = ["1", "2", "3"]
    write({f"{kind}/chr{name}.{kind}": f"{kind} {name}\n" for name in names for kind in ("txt", "skip")})
    write({".Rprofile": "settings\n"})
    snakefile = """
rule all:
    input: expand("out/{n}", n=[1, 2, 3])
rule filter:
    input: "txt/chr{n}.txt"
    output: "out/{n}"
    shell: "f={input}; cat $f ${{f//txt/skip}} .Rprofile > {output} || true"
"""
    log = run(snakefile, "--jobs=1")
    assert [Path("out", name).read_text() for name in names] == [f"txt {it}\nskip {it}\nsettings\n" for it in names]
    assert counts(log) == (3, 0, 1)
    assert [bool(job.get("LAB_ONLY")) for job in records(log)] == [False, True, True, True]


@pytest.mark.parametrize(
    ("kind", "here"),
    [
        ("unprivileged", []),
        ("no namespaces", ["where"]),
        ("no observer", ["archive", "base", "walk", "where"]),
    ],
)
def test_each_kind_of_worker_gives_the_right_files_or_hands_the_step_back(alone, kind, here):
    alone(kind)
    write({"notes/old/methods": "text\n", "tools/greet.sh": "echo hello\n"})
    log = run("""
rule all:
    input: "archive", "walk", "base", "where"
rule archive:
    output: "archive"
    shell: "d=note; tar -c ${{d}}s | tar -xO > {output}"
rule walk:
    output: "walk"
    shell: "perl -MFile::Find -e 'find(sub {{ print if ! -l && -f }}, q(notes))' > {output}"
rule base:
    output: "base"
    shell: "sh {workflow.basedir}/tools/greet.sh > {output}"
rule where:
    output: "where"
    shell: "(pwd; pwd -P) | gzip > {output}"
""")
    assert [Path(name).read_text() for name in ("archive", "walk", "base")] == ["text\n", "methods", "hello\n"]
    assert gzip.decompress(Path("where").read_bytes()).decode().split() == [os.getcwd()] * 2
    assert stayed(log) == here


def test_a_worker_without_the_observer_runs_steps_whose_inputs_are_trusted(alone):
    alone("no observer")
    log = run('rule a:\n  output: "a"\n  shell: "pwd > {output}"', "--mutirao-trust-inputs")
    assert (Path("a").read_text(), counts(log)) == (f"{os.getcwd()}\n", (1, 0, 0))


def test_side_files_are_replaced_in_a_second_run_without_a_repetition(alone):
    alone()
    snakefile = """
rule all:
    input: "out/a.counts", "out/b.counts"
rule count:
    output: "out/{name}.counts"
    params: config["limit"]
    shell: "f={output}; echo {params} > $f; cp $f $f.copy; echo {params} >> ${{f%.*}}.history"
"""
    for limit in 1, 2:
        assert counts(run(snakefile, "--config", f"limit={limit}")) == (2, 0, 0)
    assert (Path("out/b.counts.copy").read_text(), Path("out/b.history").read_text()) == ("2\n", "1\n2\n")


def test_a_step_gets_no_names_of_a_crowded_directory_until_it_needs_them(alone):
    alone()
    write({f"data/{number}": f"{number}\n" for number in range(600)})
    snakefile = """
rule all:
    input: "copied", "computed", "counted"
rule copy:
    input: "data/1"
    output: "copied"
    shell: "cat {input} > {output}"
rule compute:
    input: "data/1"
    output: "computed"
    shell: "cat data/$((6 * 7)) > {output} || true"
rule count:
    output: "counted"
    shell: "ls data | wc -l > {output}"
"""
    assert counts(run(snakefile)) == (3, 0, 2)
    assert [Path(name).read_text() for name in ("copied", "computed", "counted")] == ["1\n", "42\n", "600\n"]


def test_a_passing_failure_keeps_one_step_here_and_outputs_on_a_shared_disk_keep_none(alone, tmp_path):
    alone()
    snakefile = f"""
rule all:
    input: expand("{tmp_path}/shared/{{n}}", n=range(3)), "../unshared"
rule flaky:
    output: "{tmp_path}/shared/{{n}}"
    shell: "echo ${{{{JOB_ID:+remote}}}} >> {{output}}; ! rmdir $(dirname {{output}})/hiccup"
rule unshared:
    output: "../unshared"
    shell: "echo text > {{output}}"
"""
    (tmp_path / "shared/hiccup").mkdir(parents=True)
    assert counts(run(snakefile, "--jobs=1")) == (2, 2, 1)
    assert sorted(path.read_text() for path in (tmp_path / "shared").iterdir()) == ["\n", "remote\n", "remote\n"]
    assert Path("../unshared").read_text() == "text\n"


def test_limits_apply_to_all_steps_together_and_temporary_files_leave_the_master(alone):
    alone()
    snakefile = """
rule all:
    input: "a.size", "b.size"
rule make:
    output: temp("{name}.large")
    resources: mem_mb=2, tmpdir="scratch"
    shell: "n=$(date +%s%N); perl -e '$x = q(x) x 5e7; sleep 1; print substr $x, 0, 1e5' > {output};"
        "echo $n $(date +%s%N) $TMPDIR > {wildcards.name}.times"
rule measure:
    input: "{name}.large"
    output: "{name}.size"
    shell: "wc -c < {input} > {output}"
"""
    log = run(snakefile, "--resources", "mem_mb=3")
    first, second = sorted(Path(name).read_text().split() for name in ("a.times", "b.times"))
    assert first[1] <= second[0] and first[2] == os.path.abspath("scratch")
    assert counts(log) == (4, 0, 0) and records(log) == []


def test_hidden_ignored_and_secret_files_are_withheld():
    sent = ["data/a.txt", "data/tokenizer.json", ".Rprofile", "results/declared", "logs/keep.log", "deep/build"]
    withheld = [".env", ".Renviron", "prod.env", "api_key.txt", ".git/config", "data/.a", "results/x", "logs/a.log"]
    withheld += ["build/a", "data/raw/b.txt", "a/b/c.tmp", "chr7.big"]
    write(dict.fromkeys(sent + withheld, "text\n"))
    write({".gitignore": "results/**\n*.log\n!keep.log\nbuild/\n.Rprofile\na/**/*.tmp\nchr[0-9].big\n"})
    write({"data/.mutiraoignore": "/raw\n", "identity": "-----BEGIN OPENSSH PRIVATE KEY-----\n" + "b3Bl" * 16})
    Path("alias").symlink_to(".env")
    judge = privacy.Privacy(SimpleNamespace(jobs=[SimpleNamespace(input=[], output=["results/declared"], log=[])]))
    assert list(judge.unsendable([*sent, *withheld, "identity", "alias"])) == [*withheld, "identity", "alias"]


def test_a_path_is_found_in_compressed_files():
    text = bytes(1_100_000) + b"/worker/work"
    files = {module.__name__: module.compress(b"first") + module.compress(text) for module in (gzip, bz2, lzma)}
    files["cram"] = b"CRAM" + bytes(40) + gzip.compress(text) + b"further blocks"
    for name, data in files.items():
        Path(name).write_bytes(data)
    with zipfile.ZipFile("zip", "w", zipfile.ZIP_DEFLATED) as archive:
        archive.writestr("member", text)
    for path in map(Path, [*files, "zip"]):
        assert content.may_contain(path, b"/worker/work") and not content.may_contain(path, b"/worker/other")


def test_a_process_substitution_finishes_its_output_and_a_daemon_does_not_hold_up_the_step(alone):
    alone()
    log = run("""
rule late:
    output: "late"
    shell: "sleep 600 &> /dev/null & echo text | tee >(sleep 1.2; cat > {output}) > /dev/null"
""")
    assert (Path("late").read_text(), counts(log)) == ("text\n", (1, 0, 0))


def test_any_side_file_of_the_labs_own_worker_returns_without_keeping_the_step_in_the_lab(alone):
    alone()
    log = run('rule plot:\n  output: "out/a"\n  shell: "touch {output} Rplots.pdf; mkdir .cache; echo x > .cache/x"')
    assert counts(log) == (1, 0, 0) and Path("Rplots.pdf").exists() and Path(".cache/x").read_text() == "x\n"
    assert not {"LOCAL", "LAB_ONLY"} & records(log)[0].keys()


def test_an_included_file_reaches_its_sources_through_a_parent_directory(alone):
    alone()
    rules = """
workflow.source_path("../texts/b")
rule join:
    input: workflow.source_path("../texts/a")
    output: "joined"
    shell: "cat {input} $(dirname {input})/b > {output} || true"
"""
    write({"workflow/rules/join.smk": rules, "workflow/texts/a": "a\n", "workflow/texts/b": "b\n"})
    log = run('include: "workflow/rules/join.smk"', "joined")
    assert (Path("joined").read_text(), counts(log)) == ("a\nb\n", (1, 0, 1))


def test_credentials_do_not_follow_an_unused_script_and_keep_a_step_that_names_them_in_the_lab(alone, monkeypatch):
    alone()
    monkeypatch.setenv("TOKEN", "unshared")
    write({"tools/greet.sh": "echo hello\n", "tools/login.sh": "cat secret.txt\n", "tools/post.sh": "echo $TOKEN\n"})
    write({"secret.txt": "hunter2\n", "private": "old\n"})
    Path("private").chmod(0o600)
    snakefile = """
rule greet:
    output: "greeted"
    shell: "d=tool; (sh ${{d}}s/g*; env | grep unshar || true) >{output}"
rule name:
    output: "named"
    shell: "f=priv; wc -l < secret.txt | tee {output} > ${{f}}ate"
"""
    log = run(snakefile, "greeted", "named")
    assert Path("greeted").read_text() == "hello\n" and not stayed(log)
    [named] = [job for job in records(log) if "name" in job["PARAMS"]["command"]]
    assert named.get("LOCAL") or named.get("LAB_ONLY")
    assert (Path("private").read_text(), Path("private").stat().st_mode & 0o777) == ("1\n", 0o600)


def test_pwd_is_the_projects_path_and_paths_above_it_are_noticed(alone, monkeypatch):
    alone()
    monkeypatch.setenv("PWD", os.getcwd())
    write({"../note": "text\n"})
    snakefile = """
rule where:
    output: "where"
    shell: "echo $PWD > {output}"
rule above:
    output: "above"
    shell: "cat $(pwd)/../note > {output} || true"
"""
    assert stayed(run(snakefile, "where", "above")) == ["above"]
    assert [Path(name).read_text() for name in ("where", "above")] == [f"{os.getcwd()}\n", "text\n"]


def test_a_step_neither_does_without_an_outside_file_nor_leaves_one_on_its_worker(alone):
    alone()
    write({"../raw/a": "text\n", "data/a": "1\n", "data/b": "2\n"})
    snakefile = """
rule read:
    output: "read"
    shell: "cat $(dirname $(pwd -P))/raw/a > {output} || true"
rule leave:
    output: touch("left")
    shell: "echo text > $(dirname $(pwd -P))/result"
rule link:
    input: "data/a"
    output: "link", "output", "stdout"
    shell: "ln -s $(realpath {input}) link; mkfifo pipe; touch output stdout"
rule protect:
    output: touch("protected")
    shell: "d=dat; chmod 600 ${{d}}a/b"
"""
    assert stayed(run(snakefile, "read", "left", "link", "protected")) == ["leave", "read"]
    assert [Path(name).read_text() for name in ("read", "../result", "data/b")] == ["text\n", "text\n", "2\n"]
    assert os.readlink("link") == os.path.abspath("data/a")


@pytest.mark.parametrize("is_mentioned", [True, False])
def test_an_edit_on_a_shared_disk_is_not_repeated(is_mentioned, alone, tmp_path):
    alone()
    write({tmp_path / "shared/log": "", "data/a": "1\n"})
    shared = f"{tmp_path}/shared"
    if not is_mentioned:
        shared = f"$(echo {shared.encode().hex()} | perl -lne 'print pack q(H*), $_')"
    command = f"d=dat; cat ${{{{d}}}}a/a > a || true; n=log; echo line >> {shared}/$n"
    log = run(f'rule a:\n  output: "a"\n  shell: "{command}"', code=1)
    assert (tmp_path / "shared/log").read_text() == "line\n" and "is not repeated" in log
