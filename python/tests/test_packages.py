"""What `packages=` collects and installs. The index is a directory."""

import importlib.metadata
import json
import subprocess
import sys
import zipfile
from pathlib import Path

import mutirao
import pytest
from mutirao._software import _packages, _platforms
from mutirao._software._platforms import HERE, Target
from nodes import until

WINDOWS = Target("windows-x86_64", 0)


@pytest.fixture(autouse=True)
def own_index(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PIP_NO_INDEX", "1")
    monkeypatch.setenv("PIP_FIND_LINKS", str(tmp_path / "index"))
    monkeypatch.syspath_prepend(tmp_path / "site-packages")


def wheel(directory: str, name: str, version: int = 1, platform: str = "any", needs: str = "") -> str:
    """Its module and its two programs print the directory."""
    Path(directory).mkdir(exist_ok=True)
    stem = f"{name}-{version}"
    metadata = f"Metadata-Version: 2.1\nName: {name}\nVersion: {version}\n" + (needs and f"Requires-Dist: {needs}\n")
    with zipfile.ZipFile(path := f"./{directory}/{stem}-py3-none-{platform}.whl", "w") as archive:
        script = zipfile.ZipInfo(f"{stem}.data/scripts/{name}-script")
        script.external_attr = 0o100755 << 16
        archive.writestr(script, f"#!python\nimport {name}\n{name}.main()")
        archive.writestr(f"{name}.py", f"def main(): print({directory!r})")
        archive.writestr(f"{stem}.dist-info/entry_points.txt", f"[console_scripts]\n{name} = {name}:main")
        archive.writestr(f"{stem}.dist-info/METADATA", metadata)
        archive.writestr(f"{stem}.dist-info/WHEEL", f"Wheel-Version: 1.0\nTag: py3-none-{platform}\n")
        archive.writestr(f"{stem}.dist-info/RECORD", "")
    return path


def install(*wanted: str) -> None:
    subprocess.run([sys.executable, "-m", "pip", "install", "--target=site-packages", *wanted], check=True)


def collected(packages: list[str], *targets: Target) -> list[str]:
    return [path.stem.replace("-py3-none", "") for path in _packages.wheels_for(packages, None, list(targets))[0]]


@pytest.mark.usefixtures("cluster")
def test_calls_get_a_fork_with_its_programs_and_edits() -> None:
    wheel("index", "solver")
    wheel("index", "model", 2, needs="solver[fast]")
    install(fork := wheel("fork", "solver"), wheel("old", "model"))
    Path(fork).unlink()
    for expected in ("fork", "edited"):
        with mutirao.Executor(packages=["model>1"]) as pool:
            printed = pool.submit(subprocess.getoutput, "model; solver; solver-script").result()
        assert printed.split() == ["index", expected, expected]
        Path("site-packages/solver.py").write_text("def main(): print('edited')")
    assert collected([wheel("next", "solver", 2)], HERE) == ["solver-2-any"]


@pytest.mark.usefixtures("cluster")
def test_an_editable_package_has_its_metadata(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with zipfile.ZipFile(wheel("sources", "draft", 7)) as archive:
        archive.extractall("site-packages")
    Path("site-packages/draft.py").rename("sources/draft.py")
    origin = {"url": (tmp_path / "sources").as_uri(), "dir_info": {"editable": True}}
    Path("site-packages/draft-7.dist-info/direct_url.json").write_text(json.dumps(origin))
    monkeypatch.syspath_prepend(tmp_path / "sources")
    # The worker must not take this environment for its own.
    monkeypatch.setattr(sys, "prefix", str(tmp_path))
    with mutirao.Executor() as pool:
        assert pool.submit(lambda: importlib.metadata.version(__import__("draft").__name__)).result() == "7"
    [packed], _ = _packages.wheels_for(["draft"], None, [HERE])
    assert zipfile.Path(packed, "draft.py").exists()


def test_one_note_names_the_workers_that_lack_a_package(nodes, tmp_path, caplog):
    (tmp_path / "rare.py").touch()
    master = nodes.master("master")
    nodes.worker(master, "complete", "--slots=1", env={"PYTHONPATH": tmp_path})
    nodes.worker(master, "bare", "--slots=1")
    with mutirao.Executor(to=master.address) as pool:
        calls = [pool.submit(eval, "__import__('rare') and __import__('time').sleep(0.1)", {}) for _ in range(10)]
        assert [call.result() for call in calls] == [None] * 10
        until("the note arrives", lambda: "project=True" in caplog.text)
    [note] = (message for message in caplog.messages if "project=True" in message)
    assert "worker bare" in note and "'rare'" in note


def test_another_platform_gets_local_projects_and_its_own_dependencies() -> None:
    wheel("index", "colours", platform="win_amd64")
    built = Path(wheel("mylib", "mylib", needs="colours; sys_platform == 'win32'")).name
    Path("mylib/pyproject.toml").write_text("[build-system]\nrequires=[]\nbuild-backend='own'\nbackend-path=['.']")
    backend = f"import shutil\ndef build_wheel(to, *_, **__):\n shutil.copy({built!r}, to)\n return {built!r}"
    Path("mylib/own.py").write_text(backend)
    assert collected(["./mylib", "absent; os_name == 'posix'"], WINDOWS) == ["colours-1-win_amd64", "mylib-1-any"]


def test_compiled_packages_fit_the_workers_and_an_own_build_is_never_replaced() -> None:
    old, new = (f"manylinux_2_{minor}_{HERE.markers()['platform_machine']}" for minor in (12, 17))
    for platform in (old, new):
        wheel("index", "fast", platform=platform)
    wheel("index", "own", platform=old)
    install("fast", wheel("fork", "own", platform=new))
    targets = _platforms.targets_for([[HERE.platform, *more] for more in (["glibc-2-999"], ["glibc-2-12"], [])])
    assert targets == [Target(HERE.platform, 12), HERE]
    assert collected(["fast"], *targets) == [f"fast-1-{old}"]
    assert collected(["own"], *targets) == [f"own-1-{new}"]
    with pytest.raises(mutirao.SetupError, match="your build own-1.* glibc 2.12"):
        collected(["own"], targets[0])


@pytest.mark.skipif(sys.platform != "linux", reason="the tag is one of Linux")
def test_an_installed_package_with_a_tag_that_pip_rejects_is_installed_again() -> None:
    """PyTorch's cuSPARSELt has this tag in its file `WHEEL`, and `aarch64` only in the name of its wheel."""
    with zipfile.ZipFile(wheel("fork", "sparse", platform="manylinux2014_sbsa")) as archive:
        archive.extractall("site-packages")
    Path("site-packages/sparse-1.dist-info/RECORD").write_text("sparse.py,,\n")
    wheels, _ = _packages.wheels_for(["sparse"], None, [HERE])
    assert (_packages.installed_here(wheels) / "sparse.py").exists()


def test_a_compiled_file_of_an_own_package_keeps_calls_on_its_platform(nodes, monkeypatch) -> None:
    other, processor = ("linux-x86_64", 62) if HERE.platform == "linux-aarch64" else ("linux-aarch64", 183)
    Path("own/speedy").mkdir(parents=True)
    Path("own/speedy/__init__.py").write_text("import os\ndef place(_): return os.environ['PLACE']")
    Path("own/speedy/core.so").write_bytes(b"\x7fELF\2\1" + bytes(12) + bytes([processor, 0]))
    monkeypatch.syspath_prepend("own")
    master = nodes.master("master")
    nodes.worker(master, "fits", "--slots=1", f"--has={other}", env={"PLACE": "fits"})
    nodes.worker(master, "other", "--slots=4", "--has=plain", env={"PLACE": "other"})
    for needs, expected in (([], "fits"), ([HERE.platform, "plain"], "other")):
        with mutirao.Executor(to=master.address, needs=needs) as pool:
            assert set(pool.map(importlib.import_module("speedy").place, range(10), timeout=60)) == {expected}


def test_a_namespace_is_complete_if_python_has_two_library_directories(tmp_path: Path, monkeypatch) -> None:
    wheels = [Path(wheel("index", name)) for name in ("pure", "compiled")]
    for path in wheels:
        name = path.name.partition("-")[0]
        with zipfile.ZipFile(path, "a") as archive:
            archive.writestr(f"{name}-1.data/{'purelib' if name == 'pure' else 'platlib'}/space/{name}.py", "")
    # Only Python 3.9 uses this name for pip's `--target`.
    Path("sitecustomize.py").write_text("import sys\nsys.platlibdir = 'lib64'")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    assert len(list(_packages.installed_here(wheels).glob("space/*.py"))) == 2
