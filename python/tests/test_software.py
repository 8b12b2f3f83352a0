"""`--software` and `software=`, with real uv and pip, on a worker and a sandboxed neighbour that have no packages.

The slow tests, of which those with pixi and conda-forge download about 1 GB, run only in `.ci/run software`.
"""

import base64
import functools
import http.server
import os
import shutil
import subprocess
import sys
import threading
import zipfile
from pathlib import Path

import mutirao
import pytest
from nodes import until

pytestmark = pytest.mark.skipif(not shutil.which("uv") or sys.platform != "linux", reason="needs uv and Linux")

# The workers have this Python, and the neighbour's sandbox can read it.
SYSTEM_PYTHON = "/usr/bin/python3"
TOKEN = "hunter2secret"
BACKENDS = {"setuptools": "setuptools.build_meta", "hatchling": "hatchling.build", "uv_build": "uv_build"}

# Prints every installed package with its version.
VERSIONS = """import importlib.metadata as m
print(sorted({(d.name.lower(), d.version) for d in m.distributions()}))
"""


@pytest.fixture(autouse=True)
def project(isolation, remote_labs, tmp_path, monkeypatch):
    for name, value in {**remote_labs, "UV_SYSTEM_CERTS": "1", "UV_PYTHON": SYSTEM_PYTHON}.items():
        monkeypatch.setenv(name, value)
    (tmp_path / "a project").mkdir()
    monkeypatch.chdir(tmp_path / "a project")


def write(files):
    for name, text in files.items():
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).write_text(text)


def manifest(name, backend, *dependencies, more=""):
    return (
        f"[project]\nname = {name!r}\nversion = '1.0'\nrequires-python = '>=3.9'\ndependencies = {[*dependencies]}\n"
        f"{more}\n[build-system]\nrequires = [{backend!r}]\nbuild-backend = {BACKENDS[backend]!r}\n"
    )


def sh(line, code=0):
    ended = subprocess.run(line, shell=True, capture_output=True, text=True)
    assert ended.returncode == code, ended.stdout + ended.stderr
    return ended.stderr if code else ended.stdout


@pytest.fixture
def everywhere(program):
    """Runs a command on the lab's own worker and then at the neighbour, and returns what both have printed."""

    def run(software, command="python main.py"):
        submit = f"{program} submit --wait --attempts 1 --software {software} --input main.py"
        own = sh(f"{submit} --local -- sh -c 'test $JOB_CONFINED = 0 && {command}'")
        blocker = sh(f"{program} submit --local --slots=2 -- sleep 600").split()[0]
        try:
            assert sh(f"{submit} -- sh -c 'test $JOB_CONFINED = 1 && {command}'") == own
        finally:
            sh(f"{program} job cancel {blocker}")
        return own

    return run


@pytest.fixture
def index(tmp_path):
    """The URL of an index that has the package `private`, and demands a token."""

    class Handler(http.server.SimpleHTTPRequestHandler):
        def send_head(self):
            if self.headers["Authorization"] == "Basic " + base64.b64encode(f"me:{TOKEN}".encode()).decode():
                return super().send_head()
            self.send_error(401)

    (tmp_path / "index/private").mkdir(parents=True)
    with zipfile.ZipFile(tmp_path / "index/private/private-2.0-py3-none-any.whl", "w") as wheel:
        wheel.writestr("private.py", "WORD = 'private'")
        wheel.writestr("private-2.0.dist-info/METADATA", "Metadata-Version: 2.1\nName: private\nVersion: 2.0\n")
        wheel.writestr("private-2.0.dist-info/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n")
        wheel.writestr("private-2.0.dist-info/RECORD", "private.py,,\n")
    handler = functools.partial(Handler, directory=tmp_path / "index")
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield f"http://me:{TOKEN}@127.0.0.1:{server.server_port}"
        server.shutdown()


def assert_nodes_lack_the_token():
    for path in filter(Path.is_file, Path(os.environ["NODES"]).glob("*/**/*")):
        contents = [path.read_bytes()]
        if zipfile.is_zipfile(path) and contents[0].startswith(b"PK"):
            with zipfile.ZipFile(path) as archive:
                contents += map(archive.read, archive.namelist())
        assert not any(TOKEN.encode() in content for content in contents), path


def test_a_uv_project_with_git_path_and_private_dependencies_follows_its_edits(everywhere, index, program, tmp_path):
    sources = f"""[project.scripts]
study = 'study:main'
[tool.uv.sources]
helper = {{ path = '../helper', editable = true }}
forked = {{ git = 'file://{tmp_path}/forked' }}
"""
    url = f"private @ {index}/private/private-2.0-py3-none-any.whl"
    write(
        {
            "pyproject.toml": manifest("study", "uv_build", "helper", "forked", url, more=sources),
            "src/study/__init__.py": "def main(): print(open(__file__[:-11] + 'data/word.txt').read())",
            "src/study/data/word.txt": "first",
            "../helper/pyproject.toml": manifest("helper", "setuptools"),
            "../helper/helper.py": "WORD = 'helper'",
            "../forked/pyproject.toml": manifest("forked", "hatchling"),
            "../forked/forked/__init__.py": "WORD = 'forked'",
            "main.py": VERSIONS + "import helper, forked, private; print(helper.WORD, forked.WORD, private.WORD)",
        }
    )
    assert "uv lock" in sh(f"{program} submit --software . -- true", code=1)
    sh("cd ../forked && git init -q && git add . && git -c user.name=a -c user.email=a@b commit -qm a")
    command = "python main.py; study"
    local = sh(f"uv run sh -c '{command}'")
    assert everywhere(".", command) == local and "helper forked private\nfirst" in local

    installations = "cat $NODES/*-room/log | grep -c 'installing an environment'"
    before = sh(installations)
    write({"src/study/data/word.txt": "other", "../helper/helper.py": "WORD = 'edited'"})
    assert everywhere(".", command) == local.replace("first", "other").replace("helper forked", "edited forked")
    assert sh(installations) == before
    assert_nodes_lack_the_token()

    write({"pyproject.toml": manifest("study", "uv_build", "helper", more=sources)})
    assert "uv.lock" in sh(f"{program} submit --software . -- true", code=1)


def test_a_workspace_member_needs_no_venv_and_gets_none(everywhere, index, monkeypatch):
    root = f"[[tool.uv.index]]\nname = 'lab'\nurl = 'http://{index.partition('@')[2]}'\n"
    root += "[tool.uv.workspace]\nmembers = ['app', 'core']\n[tool.uv.sources]\ncore = { workspace = true }\n"
    write(
        {
            "pyproject.toml": root.replace("name = 'lab'", "name = 'lab'\nexplicit = true") + "private.index = 'lab'\n",
            "app/pyproject.toml": manifest("app", "hatchling", "core", "private"),
            "app/app/__init__.py": "import core, private",
            "core/pyproject.toml": manifest("core", "uv_build"),
            "core/src/core/__init__.py": "",
            "main.py": VERSIONS + "import app",
        }
    )
    monkeypatch.setenv("UV_INDEX_LAB_USERNAME", "me")
    monkeypatch.setenv("UV_INDEX_LAB_PASSWORD", TOKEN)
    sh("uv lock")
    remote = everywhere("app")
    assert not os.path.exists(".venv") and remote == sh("cd app && uv run ../main.py")
    assert_nodes_lack_the_token()


def test_a_flat_setuptools_project_sends_its_packages_but_not_the_directories_beside_them(everywhere):
    find = "[tool.setuptools.packages.find]\nwhere = ['.']\nexclude = ['docs*']"
    write(
        {
            "pyproject.toml": manifest("study", "setuptools", more=find),
            "tools/__init__.py": "WORD = open(__file__[:-11] + 'word.txt').read()",
            "tools/word.txt": "packaged",
            "plain/step.py": "WORD = 'namespace'",
            "plain/results.csv": TOKEN,
            "keys/__init__.py": f"KEY = '{TOKEN}'",
            ".gitignore": "keys/",
            "main.py": "import tools, plain.step; print(tools.WORD, plain.step.WORD)",
        }
    )
    sh("uv sync")
    assert everywhere(".") == "packaged namespace\n"
    assert_nodes_lack_the_token()


def test_a_script_gets_its_inline_dependencies_including_one_without_a_wheel(everywhere):
    header = "# /// script\n# dependencies = ['docopt==0.6.2', 'markupsafe']\n# ///\n"
    write({"main.py": header + VERSIONS + "import docopt, markupsafe._speedups"})
    assert everywhere("main.py") == sh("uv run main.py")


def test_requirements_keep_the_active_versions_and_a_venv_is_sent_with_its_edits(everywhere, monkeypatch):
    sh("uv venv --seed env && env/bin/pip install six==1.15.0")
    monkeypatch.setenv("PATH", f"{os.getcwd()}/env/bin:{os.environ['PATH']}")
    write({"requirements.txt": "six\n", "main.py": "import six; print(six.__version__)"})
    assert everywhere("requirements.txt") == "1.15.0\n"

    [site] = Path("env").glob("lib/*/site-packages")
    write({site / "six.py": "from copied import __version__", site / "copied.py": "from far import __version__"})
    write({site / "linked/.env": TOKEN})
    write({site / "far.pth": os.path.abspath("../far"), "../far/far.py": "__version__ = 'patched'"})
    write({"main.py": VERSIONS + "import six; print(six.__version__)"})
    assert everywhere("env") == sh("env/bin/python main.py") and "patched" in sh("env/bin/python main.py")
    assert_nodes_lack_the_token()


def test_a_standalone_python_is_sent_with_its_venv(everywhere, tmp_path):
    """Debian's static build, with the mark of python-build-standalone, stands in for a Python from uv."""
    program = Path(SYSTEM_PYTHON).resolve()
    library = tmp_path / "standalone/lib" / program.name
    unneeded = shutil.ignore_patterns("test", "__pycache__", "config-*")
    shutil.copytree(f"/usr/lib/{program.name}", library, ignore=unneeded)
    (tmp_path / "standalone/bin").mkdir()
    shutil.copy(program, tmp_path / "standalone/bin")
    (tmp_path / "standalone/bin/python3").symlink_to(program.name)
    write({library / "_sysconfigdata_mark.py": "PYTHON_BUILD_STANDALONE = 1", library / "own.py": "WORD = 'mine'"})
    write({"main.py": "import own, six; print(own.WORD)"})
    sh(f"uv venv --python {tmp_path}/standalone/bin/python3 && uv pip install --python .venv six")
    assert everywhere(".venv") == "mine\n"


def test_calls_run_in_a_project_whose_python_is_the_callers(monkeypatch):
    monkeypatch.setenv("UV_PYTHON", sys.executable)
    write({"pyproject.toml": manifest("study", "uv_build", "six==1.16.0"), "src/study/__init__.py": "WORD = 'own'"})
    sh("uv lock")
    code = "__import__('six').__version__, __import__('study').WORD, __import__('importlib').util.find_spec('pytest')"
    with mutirao.Executor(software=".") as executor:
        assert executor.submit(eval, "__import__('colorsys').ONE_THIRD", {}).result() == 1 / 3
        assert executor.submit(eval, code, {}).result() == ("1.16.0", "own", None)
    with pytest.raises(mutirao.SetupError, match="software="):
        mutirao.Executor(requirements="pyproject.toml")


def test_a_temporary_cluster_runs_in_the_programs_own_environment(program, monkeypatch):
    for name in ("NODE_TO", "NODE_SECRET_FILE", "NODE_NEIGHBOURS"):
        monkeypatch.delenv(name)
    monkeypatch.setenv("UV_PYTHON", sys.executable)
    monkeypatch.setenv("MUTIRAO_PROGRAM", str(program))
    main = """import sys, mutirao, study
def look():
    study.DATA.write_text("saved")
    return sys.prefix
with mutirao.Executor(project=True) as executor:
    print(executor.submit(look).result() == sys.prefix, study.DATA.read_text())
"""
    source = "import pathlib\nDATA = pathlib.Path(__file__).with_name('data.txt')"
    write({"pyproject.toml": manifest("study", "uv_build", "cloudpickle"), "src/study/__init__.py": source})
    write({"main.py": main})
    sh("uv sync")
    shutil.copytree(Path(mutirao.__file__).parent, next(Path(".venv/lib").glob("*/site-packages")) / "mutirao")
    assert sh(".venv/bin/python main.py") == "True saved\n"


@pytest.mark.parametrize("backend, package", [("uv_build", "src/study"), ("setuptools", "study")])
def test_a_job_that_has_its_project_imports_editable_packages_from_there(everywhere, program, backend, package):
    more = "[tool.uv.sources]\nhelper = { path = '../helper', editable = true }"
    write(
        {
            "pyproject.toml": manifest("study", backend, "helper", more=more),
            f"{package}/__init__.py": "from .made import WORD",
            f"{package}/made.py": "WORD = 'made'",
            ".gitignore": "made.py",
            ".mutiraoignore": ".venv",
            "../helper/pyproject.toml": manifest("helper", "uv_build"),
            "../helper/src/helper/__init__.py": "",
            "scripts/main.py": "import os, helper, study; print(os.path.relpath(study.__file__), study.WORD)",
            "main.py": "import study",
        }
    )
    sh("uv sync")
    assert everywhere(". --input .", "FILES=other python scripts/main.py") == f"{package}/__init__.py made\n"
    for _ in range(2):
        line = f"{program} submit --wait --attempts 1 --software . --input main.py -- python main.py"
        assert sh(line, code=1).count("To send one") == 1


def test_a_uv_run_line_chooses_the_packages_and_a_nested_one_cannot_change_them(program, tmp_path, monkeypatch):
    (tmp_path / "relatório").mkdir()
    monkeypatch.chdir(tmp_path / "relatório")
    more = "[project.optional-dependencies]\nplot = ['docopt']\n[dependency-groups]\nlint = ['pyflakes']"
    metadata = "# /// script\n# dependencies = ['six==1.15.0']\n# ///\n"
    write(
        {
            "pyproject.toml": manifest("study", "uv_build", "six==1.16.0", more=more),
            "src/study/__init__.py": "",
            # The terminal also lists the packages that `--with` hides.
            "main.py": VERSIONS.replace("d.version", "m.version(d.name)"),
            "old.py": "#!/usr/bin/env -S uv run --script\n" + metadata + VERSIONS,
            "run.sh": "uv sync --inexact && uv run --extra plot main.py",
        }
    )
    os.chmod("old.py", 0o755)
    submit = f"{program} submit --project --local -- "
    sh("uv sync")
    assert "needs other packages than were sent (--extra=plot)" in sh(submit + "sh run.sh", code=2)
    lines = ["uv run --with six==1.17.0 --with joblib main.py", "./old.py", "uv run -w docopt old.py"]
    lines += ["uv run --extra plot sh run.sh", "sh -c 'cd src && uv run --group lint -m pyflakes --version'"]
    for line in [*lines, "uv run --isolated --no-project main.py"]:
        assert sh(submit + line) == sh(line)
    assert "nope" in sh(submit + "uv run --extra nope main.py", code=1)


def test_environments_share_their_packages_but_not_a_jobs_changes(program):
    sh("uv venv a && uv pip install -p a --link-mode copy toolz && cp -a a b && uv pip install -p b docopt")
    write({"main.py": "import os, toolz as it\nprint([os.stat(path).st_ino for path in (it.__file__, it.__cached__)])"})
    write({"edit.py": "import toolz\nopen(toolz.__file__, 'a').write('WORD = 1')"})
    write({"look.py": "import toolz\nprint(hasattr(toolz, 'WORD'))"})

    def run(environment, script):
        return sh(f"{program} submit --wait --local --software {environment} --input {script} -- python {script}")

    assert run("a", "main.py") == run("b", "main.py")
    run("a", "edit.py")
    assert [run("b", "look.py"), run("a", "look.py")] == ["False\n"] * 2


def test_a_worker_compiles_the_rest_of_the_packages_that_a_job_imports(program, monkeypatch):
    monkeypatch.delenv("PYTHONDONTWRITEBYTECODE", raising=False)
    sh("uv venv a && uv pip install -p a idna==3.10 pyparsing==3.2.3")
    write({"main.py": "import idna\nprint(idna.__path__[0])"})
    package = Path(sh(f"{program} submit --wait --local --software a --input main.py -- python main.py").strip())
    until("a module that was not imported has bytecode", lambda: any(package.glob("__pycache__/codec.*.pyc")))
    assert os.listdir(package.with_name("pyparsing") / "__pycache__") == []


@pytest.mark.large_software
def test_the_run_lines_of_pixi_poetry_and_conda_give_the_terminals_answers(program, monkeypatch):
    monkeypatch.delenv("UV_PYTHON")
    pixi = """[workspace]
channels = ['conda-forge']
platforms = ['linux-64']
[dependencies]
zlib = '*'
[activation]
scripts = ['activate.sh']
[tasks]
prepare = { cmd = 'echo $A {{ size }}', args = [{ arg = 'size', default = '1' }] }
[feature.json.tasks]
show = { cmd = 'jq -c .$KEY a.json', cwd = 'data', env = { KEY = 'b$A' }, depends-on = ['prepare'] }
[feature.json.dependencies]
jq = '*'
[environments]
json = ['json']
"""
    write({"pixi/pixi.toml": pixi, "pixi/activate.sh": "export A=a", "pixi/data/a.json": '{"ba": [1, 2]}'})
    poetry = "[project]\nname = 'p'\nversion = '1'\ndependencies = ['six==1.16.0']\n[tool.poetry]\npackage-mode = false"
    write({"poetry/pyproject.toml": poetry, "poetry/main.py": VERSIONS, "poetry/run.sh": "poetry run python main.py"})
    sh(f"cd poetry && poetry env use {SYSTEM_PYTHON} && poetry install")
    sh("mkdir conda && micromamba create -qy -p ./tools -c conda-forge jq")
    for directory, line in [
        ("pixi", "pixi run show"),
        ("pixi", "pixi run prepare 7"),
        ("poetry", "poetry run python main.py"),
        ("poetry", "sh run.sh"),
        ("conda", "conda run --no-capture-output -p ../tools jq --version"),
    ]:
        assert sh(f"cd {directory} && {program} submit --project --local -- {line}") == sh(f"cd {directory} && {line}")


@pytest.mark.large_software
def test_a_venv_precedes_the_requirements_whatever_its_metadata_says(everywhere, program):
    sh("uv venv venv && uv pip install --python venv six docopt pyflakes")
    [site] = Path("venv").glob("lib/*/site-packages")
    for package, file, old, new in [
        ("pyflakes", "WHEEL", "-none-any", "-cp36m-linux_sbsa"),
        ("six", "METADATA", "Requires-Python: ", "Requires-Python: <3.8, "),
        ("docopt", "METADATA", "\nVersion:", "\nRequires-Dist: other (>=1.*) ; extra == 'a'\nVersion:"),
    ]:
        [path] = site.glob(f"{package}-*/{file}")
        text = path.read_text()
        # uv links the file from its cache.
        path.unlink()
        path.write_text(text.replace(old, new))
    write({"requirements.txt": "absent-from-every-index", "main.py": VERSIONS + "import six, docopt"})
    assert everywhere(".", "python main.py && pyflakes --help >/dev/null") == sh("venv/bin/python main.py")
    told = sh(f"{program} tool software . 2>&1")
    assert "software: using venv" in told and "does not have absent-from-every-index" in told

    write({"requirements.txt": "six", "venv/pyvenv.cfg": "include-system-site-packages = true"})
    told = sh(f"{program} tool software --interpreter {SYSTEM_PYTHON} . 2>&1")
    assert "jobs cannot get venv" in told and "software: using requirements.txt" in told


def test_jobs_get_the_packages_of_uv_run_with(program):
    write({"pyproject.toml": manifest("study", "uv_build", "six"), "src/study/__init__.py": ""})
    write({"main.py": "import docopt, six, study; print(six.__version__)"})
    submit = f"{program} submit --wait --software . --input main.py -- python main.py"
    assert sh(f"uv run --with docopt --with six==1.15.0 {submit}") == "1.15.0\n"


@pytest.mark.large_software
def test_a_pixi_project_with_pytorch_and_its_own_package(everywhere, program, monkeypatch):
    monkeypatch.delenv("UV_PYTHON")
    pixi = """[tool.pixi.workspace]
channels = ['conda-forge']
platforms = ['linux-64']
conda-pypi-map = { conda-forge = 'names.json' }
[tool.pixi.dependencies]
python = '3.12.*'
pytorch-cpu = '*'
[tool.pixi.pypi-dependencies]
study = { path = '.', editable = true }
[tool.pixi.activation.env]
MOOD = 'glad'
"""
    train = "import os, torch\ntorch.manual_seed(1)\nprint(torch.nn.Linear(3, 1)(torch.ones(3)), os.environ['MOOD'])"
    files = {"pyproject.toml": manifest("study", "hatchling", "docopt", more=pixi), "names.json": "{}"}
    write({**files, "src/study/__init__.py": train, "main.py": VERSIONS + "import study"})
    local = sh("pixi run python main.py")
    assert everywhere(".") == local and "glad" in local
    write({"pyproject.toml": files["pyproject.toml"].replace("3.12", "3.13")})
    assert "lock" in sh(f"{program} submit --software . -- true", code=1)


@pytest.mark.large_software
def test_a_conda_environment_and_a_venv_on_its_python_need_no_python_on_workers(everywhere, program, monkeypatch):
    monkeypatch.delenv("UV_PYTHON")
    sh("micromamba create -qy -p ../conda -c conda-forge python=3.13 pip six && ../conda/bin/pip install docopt")
    write({"../conda/conda-meta/state": f'{{"env_vars": {{"KEY": "{TOKEN}"}}}}'})
    write({"main.py": VERSIONS + "import sys; print(sys.version)"})
    assert everywhere("../conda") == sh("../conda/bin/python main.py")
    with open("../conda/lib/python3.13/json/tool.py", "a") as file:
        file.write("# edited")
    assert "json/tool.py" in sh(f"{program} tool software ../conda", code=1)
    sh("uv venv --python ../conda/bin/python && uv pip install markupsafe")
    assert everywhere(".venv") == sh(".venv/bin/python main.py")
    assert_nodes_lack_the_token()
