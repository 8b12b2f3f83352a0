"""Plants secrets in a project, runs each entrance at a sandboxed neighbour, and searches that neighbour's disk.

Each test also expects to find a text that does travel, and in the same way as a secret would.
"""

from __future__ import annotations

import importlib.util
import re
import secrets
import shutil
import subprocess
import sys
import zipfile
from pathlib import Path

import pytest
from nodes import Nodes

pytestmark = pytest.mark.skipif(
    not Path(f"/usr/bin/python3.{sys.version_info[1]}").exists(), reason="the system has another Python"
)
needs_uv = pytest.mark.skipif(not shutil.which("uv"), reason="needs uv")
needs_snakemake = pytest.mark.skipif(not importlib.util.find_spec("snakemake"), reason="needs Snakemake")

SECRETS = ["ignored.txt", "excluded.txt", "login.ini", "credentials.json", "linked.txt", "far/notes.txt"]

MANIFEST = """[project]
name = 'study'
version = '1.0'
[build-system]
requires = ['setuptools']
build-backend = 'setuptools.build_meta'
[tool.setuptools]
packages = ['study']
"""


class Labs:
    """A master without workers, and its neighbour with one."""

    def __init__(self, nodes: Nodes) -> None:
        self._nodes = nodes
        self._mark = f"planted{secrets.token_hex(8)}"
        self.secret, other, token = (nodes.directory / name for name in ("own.secret", "other.secret", "token"))
        for file in self.secret, other:
            run(nodes.program, "admin", "secret", file)
        words = ["admin", "token", f"--secret-file={self.secret}", "--role=neighbour", "--subject=rui", "--confined"]
        token.write_bytes(subprocess.check_output([nodes.program, *words]))
        self.home = nodes.master("home", f"--secret-file={self.secret}")
        neighbour = f"--neighbour={self.home.address},token-file={token},confined=yes"
        away = nodes.master("away", f"--secret-file={other}", neighbour)
        room = nodes.worker(away, "guest-room", f"--secret-file={other}", "--slots=2", env={"PATH": "/usr/bin:/bin"})
        self._disks = [away.home, room.home]

    def add_own_worker(self) -> None:
        """Like the neighbour's, it cannot read the project."""
        options = [f"--secret-file={self.secret}", "--slots=1", "--confine"]
        self._nodes.worker(self.home, "own-room", *options, env={"PATH": "/usr/bin:/bin"})

    def text(self, name: str) -> str:
        return f"{self._mark}<{name}>"

    def plant(self, directory: str) -> None:
        """Writes the `SECRETS`, one of each kind, and `plain.txt`."""
        write({f"{directory}/{name}": self.text(name) for name in (*SECRETS[:4], "plain.txt")})
        write({".gitignore": "ignored*\n_version.py\n*.mo\n", ".mutiraoignore": "excluded*\n"})
        write({"../home/.netrc": self.text("linked.txt"), "../home/far/notes.txt": self.text("far/notes.txt")})
        write({"../home/far/__init__.py": ""})
        Path(directory, "login.ini").chmod(0o600)
        Path(directory, "linked.txt").symlink_to(Path("../home/.netrc").resolve())
        Path(directory, "far").symlink_to(Path("../home/far").resolve())

    def found_at_neighbour(self) -> set[str]:
        """The names in the texts on its disks, also within wheels."""
        contents = []
        for path in (path for disk in self._disks for path in disk.rglob("*") if not path.is_symlink()):
            try:
                contents.append(path.read_bytes() if path.is_file() else b"")
                if contents[-1].startswith(b"PK\3\4"):
                    with zipfile.ZipFile(path) as archive:
                        contents += map(archive.read, archive.namelist())
            except (FileNotFoundError, zipfile.BadZipFile):
                # A job's directory is being removed, or the wheel is only the start of a pack.
                continue
        pattern = re.compile(f"{self._mark}<(.*?)>".encode())
        return {name.decode() for content in contents for name in pattern.findall(content)}


@pytest.fixture
def labs(isolation: None, nodes: Nodes, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Labs:
    (tmp_path / "project").mkdir()
    monkeypatch.chdir(tmp_path / "project")
    started = Labs(nodes)
    monkeypatch.setenv("NODE_TO", started.home.address)
    monkeypatch.setenv("NODE_SECRET_FILE", str(started.secret))
    monkeypatch.setenv("NODE_NEIGHBOURS", "1")
    monkeypatch.setenv("UV_SYSTEM_CERTS", "1")
    return started


def write(files: dict[str, str]) -> None:
    for name, text in files.items():
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).write_text(text)


def run(*command: str | Path) -> str:
    ended = subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
    assert ended.returncode == 0, ended.stdout
    return ended.stdout


def write_package(labs: Labs) -> None:
    labs.plant("study")
    code = "from . import _version\ndef word(): return open(__file__[:-11] + 'pt.mo').read()\n"
    write({"study/__init__.py": code, "study/_version.py": "", "study/pt.mo": "translated", "pyproject.toml": MANIFEST})
    write({"study/ignored_settings.py": f"KEY = '{labs.text('module')}'"})


def test_commands_send_a_neighbour_only_what_is_named(labs: Labs, program: str) -> None:
    labs.plant(".")
    write({"job.sh": f'if [ "$1" = upload ]; then cat {" ".join(SECRETS)}; fi; cat plain.txt', "values": "a\n"})
    run(program, "submit", "--wait", "--input=job.sh", "--input=plain.txt", "--", "sh", "job.sh")
    run(program, "each", "--input=job.sh", "--input=plain.txt", "sh job.sh {}", ":::", "a", "b")
    assert labs.found_at_neighbour() == {"plain.txt"}
    whole = [program, "each", "--input=.", "sh job.sh {}", ":::", "a"]
    refused = subprocess.run(whole, capture_output=True, text=True)
    assert refused.returncode == 1 and "which has no worker" in refused.stderr
    assert labs.found_at_neighbour() == {"plain.txt"}
    write({".mutiraoignore": "excluded*\n/linked.txt\n/credentials.json\n!/login.ini\n"})
    run(*whole)
    assert labs.found_at_neighbour() == {"plain.txt", "ignored.txt", "login.ini", "far/notes.txt"}


@pytest.mark.parametrize("files", ["input='data'", "dataset='data'", "project=True"])
def test_calls_avoid_a_neighbour_once_their_files_have_a_private_one(labs: Labs, files: str) -> None:
    write({"data/plain.txt": labs.text("plain.txt")})
    if files == "project=True":
        # Otherwise both labs would install the large environment of the tests.
        run(sys.executable, "-m", "venv", "--without-pip", ".venv")
        files += ", software='.venv'"
    code = f"""
import mutirao, os, time
pool = mutirao.Executor({files})
pool.submit(abs, 1).result()
open('data/.env', 'w').write({labs.text("env")!r})
list(pool.map(time.sleep, [0.5] * 6))
"""
    refused = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True)
    assert refused.returncode == 1 and "which has no worker" in refused.stderr
    labs.add_own_worker()
    Path("data/.env").unlink()
    assert run(sys.executable, "-c", code).count('"data/.env" may hold credentials') == 1
    assert labs.found_at_neighbour() == {"plain.txt"}


def test_calls_send_a_neighbour_no_withheld_file_of_their_modules(labs: Labs) -> None:
    write_package(labs)
    start = "import mutirao, study\npool = mutirao.Executor(input='pyproject.toml')\n"
    start += "print(pool.submit(study.word).result())\n"
    said = run(sys.executable, "-c", start)
    assert "translated" in said and "study/login.ini" in said and labs.found_at_neighbour() == {"plain.txt"}

    labs.add_own_worker()
    more = """
import os, time
from study import ignored_settings
def where(_): return time.sleep(0.3) or ignored_settings.KEY[:7], 'own-room' in os.environ['SETUP_DIR']
print(set(pool.map(where, range(6))))
"""
    said = run(sys.executable, "-c", start + more)
    assert "{('planted', True)}" in said and "the calls stay in this lab" in said
    assert labs.found_at_neighbour() == {"plain.txt"}

    reads = "print(pool.submit(lambda: open(study.__path__[0] + '/ignored.txt').read()).result())"
    assert labs.text("ignored.txt") in run(sys.executable, "-c", start + reads)
    assert labs.found_at_neighbour() == {"plain.txt"}


def test_a_warning_names_the_hidden_file_that_a_call_at_a_neighbour_has_written(labs: Labs) -> None:
    code = "import mutirao\nmutirao.Executor(output_dir='.').submit(lambda: open('.envrc', 'w').close()).result()"
    assert ".envrc" in run(sys.executable, "-c", code) and Path(".envrc").exists()


@needs_uv
def test_an_editable_package_reaches_a_neighbour_with_generated_but_no_private_files(labs: Labs, program: str) -> None:
    write_package(labs)
    run("uv", "venv", "--python=/usr/bin/python3")
    run("uv", "pip", "install", "--python=.venv", "-e", ".")
    [site] = Path(".venv").glob("lib/*/site-packages")
    write({f"{site}/loose/__init__.py": f"# {labs.text('loose')}"})
    (site / "loose/login").symlink_to(Path("../home/.netrc").resolve())
    code = "import study; print(study.word())"
    submit = [program, "submit", "--wait", "--workdir=.", "--software=.venv", "--", "python", "-c", code]
    said = run(*submit)
    assert "translated" in said and "loose/login" in said and labs.found_at_neighbour() == {"plain.txt", "loose"}
    write({".mutiraoignore": "excluded*\n!login.ini\n"})
    run(*submit)
    assert labs.found_at_neighbour() == {"plain.txt", "loose", "login.ini"}


@needs_uv
def test_an_editable_package_of_calls_reaches_a_neighbour_without_private_files(labs: Labs) -> None:
    write_package(labs)
    run("uv", "pip", "install", f"--python={sys.executable}", "--target=../site", "-e", ".")
    code = """
import mutirao, site
site.addsitedir('../site')
with mutirao.Executor(packages=['study']) as pool:
    print(pool.submit(eval, '__import__("study").word()', {}).result())
"""
    assert "translated" in run(sys.executable, "-c", code) and labs.found_at_neighbour() == {"plain.txt"}


def snakemake(snakefile: str, *targets: str) -> list[str]:
    """Returns the rules that have stayed in the lab or on this machine."""
    write({"Snakefile": snakefile})
    log = run(sys.executable, "-m", "snakemake", "--scheduler=greedy", "--executor=mutirao", "--jobs=16", *targets)
    print(log)
    return sorted(set(re.findall(r"rule (\w+) (?:stays in this lab|runs on this machine)", log)))


@needs_snakemake
def test_steps_that_mention_or_use_a_withheld_file_do_not_take_it_to_a_neighbour(labs: Labs) -> None:
    labs.plant(".")
    write({"ignored-input": labs.text("declared"), "data": "", "data.idx": labs.text("index")})
    Path("data.idx").chmod(0o600)
    rule = 'rule {0}:\n  input: {1}\n  output: "out/{0}"\n  shell: "{2} > {{output}}"\n'.format
    rules = {f"mention{number}": ([], f"(true || cat {name})") for number, name in enumerate(SECRETS)}
    rules.update(indexed=(["data"], "cat {input}"), computed=([], "f=login; cat $f.ini"))
    snakefile = "".join(rule(name, *parts) for name, parts in rules.items())
    snakefile += rule("ordinary", ["ignored-input"], "cat {input} plain.txt")
    assert snakemake(snakefile, *rules, "ordinary") == sorted(rules)
    assert Path("out/computed").read_text() == labs.text("login.ini")
    assert labs.found_at_neighbour() == {"plain.txt", "declared"}


@needs_snakemake
def test_a_declared_directory_takes_no_private_file_to_a_neighbour(labs: Labs) -> None:
    write({"closed/.env": labs.text("env"), "open/.hidden": labs.text("hidden")})
    rule = 'rule {0}:\n  input: "{0}"\n  output: "out/{0}"\n  shell: "ls -A {{input}} > {{output}}"\n'
    assert snakemake(rule.format("closed") + rule.format("open"), "closed", "open") == ["closed"]
    assert Path("out/closed").read_text() == ".env\n" and labs.found_at_neighbour() == {"hidden"}


@needs_snakemake
def test_values_from_a_withheld_file_keep_their_steps_from_a_neighbour(labs: Labs) -> None:
    labs.plant(".")
    write({"secrets.yaml": f"key: {labs.text('key')}", "config.yaml": f"colour: {labs.text('colour')}"})
    write({"unaware.py": "open(snakemake.output[0], 'w').close()", "ignored.tsv": "Ana"})
    snakefile = """
configfile: "config.yaml"
configfile: "secrets.yaml"
LOGIN = open("login.ini").read()
rule unaware:
    output: "out/unaware"
    script: "unaware.py"
rule direct:
    output: "out/direct"
    shell: "echo '{config[key]}' > {output}"
rule formatted:
    output: "out/formatted"
    shell: f"echo '{LOGIN}' > out/formatted"
rule derived:
    output: "out/derived"
    params: lambda _: "Bearer " + LOGIN
    shell: "echo '{params}' > {output}"
rule block:
    output: "out/block"
    run: open(output[0], "w").write(LOGIN)
rule patient:
    output: "out/" + open("ignored.tsv").read()
    shell: "touch {output}"
rule ordinary:
    output: "out/ordinary"
    params: limit=3, colour=config["colour"]
    shell: "echo '{params} {config[colour]}' | awk '{{print}}' > {output}"
"""
    kept = ["block", "derived", "direct", "formatted", "patient", "unaware"]
    assert snakemake(snakefile, *kept, "ordinary") == kept
    assert Path("out/direct").read_text().strip() == labs.text("key") and labs.found_at_neighbour() == {"colour"}


@needs_snakemake
def test_a_neighbour_returns_only_declared_outputs_and_their_indexes(labs: Labs) -> None:
    rule = 'rule {0}:\n  output: "out/{0}.bam"\n  shell: "f={{output}}; echo ${{{{JOB_CONFINED:-0}}}} | tee $f > {1}"\n'
    sides = {"index": "$f.bai", "named": "$f.sh", "beside": "out/Makefile", "link": "/dev/null; ln -s link.bam $f.csi"}
    assert snakemake("".join(rule.format(*it) for it in sides.items()), *sides) == ["beside", "link", "named"]
    places = [Path("out", name).read_text() for name in ("index.bam.bai", "named.bam.sh", "Makefile", "link.bam.csi")]
    assert places == ["1\n", "0\n", "0\n", "0\n"]
