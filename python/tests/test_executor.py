"""`Executor` and `Client` with one cluster."""

import concurrent.futures
import contextlib
import json
import linecache
import os
import signal
import subprocess
import sys
import textwrap
import threading
import time
import zipfile
from pathlib import Path

import mutirao
import numpy as np
import pandas
import pytest
from nodes import PATIENCE, ask, counts, free_port, until


@pytest.fixture
def pool(cluster):
    with mutirao.Executor() as pool:
        yield pool


def script(directory, text, **options):
    (directory / "main.py").write_text(textwrap.dedent(text))
    pipe = subprocess.PIPE
    return subprocess.Popen([sys.executable, "main.py"], cwd=directory, stdout=pipe, stderr=pipe, text=True, **options)


def printed_by(directory, text):
    process = script(directory, text)
    out, errors = process.communicate(timeout=2 * PATIENCE)
    assert process.returncode == 0, errors
    return out, errors


def gated(directory):
    """A function that notes its process in a file, and returns its argument once the file `open` exists."""

    def call(name):
        with open(directory / f"{name}.started", "a") as file:
            file.write(f"{os.getpid()}\n")
        while not (directory / "open").exists():
            time.sleep(0.01)
        return name

    return call


def process_of(directory, name):
    path = directory / f"{name}.started"
    return int(until("the call has started", lambda: path.exists() and path.read_text()))


def has_ended(process):
    try:
        return Path(f"/proc/{process}/stat").read_text().rpartition(") ")[2][0] == "Z"
    except OSError:
        return True


def test_closures_and_classes_travel_and_the_batch_shows_what_has_become_of_the_calls(pool, program):
    class Point:
        def __init__(self, x):
            self.x = x

    offset = 10
    points = list(pool.map(lambda x: Point(x + offset), range(5)))
    assert [type(point) for point in points] == [Point] * 5 and points[4].x == 14
    assert isinstance(pool.submit(lambda: 1 / 0).exception(), ZeroDivisionError)
    batch = counts(program, pool.batch)
    assert (batch["OK"], batch["NOK"], len(batch["OPEN"])) == (5, 1, 1)
    pool.shutdown()
    assert counts(program, pool.batch)["COMPLETE"]


def test_an_exception_has_its_traceback_also_if_it_cannot_be_rebuilt(pool):
    class Odd(Exception):
        def __init__(self, one, two):
            super().__init__(f"{one} {two}")

    def fail(error):
        raise error()

    error = pool.submit(fail, lambda: KeyError("k")).exception()
    assert type(error) is KeyError and f'"{__file__}", line' in str(error.__cause__)
    assert "raise error()" in str(error.__cause__)
    linecache.cache["a cell"] = (0, None, ["lambda: 1 / 0\n"], "a cell")
    assert "    lambda: 1 / 0\n" in str(
        pool.submit(eval(compile("lambda: 1 / 0", "a cell", "eval"))).exception().__cause__
    )
    error = pool.submit(fail, lambda: Odd(1, 2)).exception()
    assert isinstance(error, mutirao.RemoteError) and error.text == "1 2"


def test_all_that_a_call_prints_reaches_the_caller_while_it_runs(pool, capsys, tmp_path):
    def talk():
        print("python")
        subprocess.run("echo child; echo problem >&2", shell=True)
        gated(tmp_path)("call")
        print("x" * 100_000, end="")

    future = pool.submit(talk)
    seen = ["", ""]

    def has_arrived():
        seen[:] = map(str.__add__, seen, capsys.readouterr())
        return seen == ["python\nchild\n", "problem\n"]

    until("the output has arrived", has_arrived)
    (tmp_path / "open").touch()
    future.result()
    assert capsys.readouterr() == ("x" * 100_000, "")


def test_a_process_is_kept_and_its_death_fails_only_its_own_call(pool, tmp_path, capsys):
    assert len({pool.submit(os.getpid).result() for _ in range(5)}) == 1
    other = pool.submit(gated(tmp_path), "other")
    with pytest.raises(mutirao.JobError, match="ended by signal 11"):
        pool.submit(lambda: (print("last words"), os.kill(os.getpid(), signal.SIGSEGV))).result()
    out, errors = capsys.readouterr()
    assert out == "last words\n" and "Segmentation fault" in errors
    (tmp_path / "open").touch()
    assert other.result() == "other" and pool.submit(abs, -1).result() == 1


def test_cancelling_stops_a_call_that_runs_and_a_waiting_one_never_starts(cluster, tmp_path):
    with mutirao.Executor(slots=8) as pool:
        running, waiting = (pool.submit(gated(tmp_path), name) for name in ("running", "waiting"))
        process = process_of(tmp_path, "running")
        assert running.running() and not waiting.running()
        assert waiting.cancel() and running.cancel()
        assert not concurrent.futures.wait([running, waiting], PATIENCE).not_done
        until("the process has ended", lambda: has_ended(process))
        assert pool.submit(lambda: os.environ["OMP_NUM_THREADS"]).result() == "8"
    assert not (tmp_path / "waiting.started").exists()


@pytest.mark.parametrize("how", [signal.SIGINT, signal.SIGKILL])
@pytest.mark.parametrize(
    "rest",
    [
        "with pool: list(pool.map(call, range(30)))",
        "with pool: [pool.submit(call, n) for n in range(30)]",
        "[pool.submit(call, n) for n in range(30)][0].result()",
    ],
)
def test_the_calls_of_a_program_that_is_ended_are_cancelled(cluster, program, tmp_path, how, rest):
    batch = f"ended-{os.urandom(4).hex()}"
    text = f"import mutirao, time\ncall = lambda _: time.sleep(600)\npool = mutirao.Executor(batch='{batch}')\n{rest}"
    process = script(tmp_path, text, start_new_session=True)
    listed = lambda: ask(program, json.dumps({"TASK": "BATCHES", "NAME": batch}))["BATCHES"]  # noqa: E731
    until("all are submitted", lambda: [it for it in listed() if it["QUEUED"] + it["RUNNING"] == 30])
    os.killpg(process.pid, how)
    process.communicate(timeout=PATIENCE)
    until("all are cancelled", lambda: counts(program, batch)["CANCELLED"] == 30)


def test_calls_go_on_through_a_restart_of_the_master_and_run_once(nodes, tmp_path):
    master = nodes.master("master")
    nodes.worker(master, "worker", "--slots=2")
    with mutirao.Executor(to=master.address) as pool:
        assert pool.submit(abs, -1).result() == 1
        futures = [pool.submit(gated(tmp_path), name) for name in range(6)]
        process_of(tmp_path, 0)
        master.kill()
        futures.append(pool.submit(gated(tmp_path), 6))
        master.restart()
        futures.append(pool.submit(len, np.zeros(100_000)))
        (tmp_path / "open").touch()
        assert [future.result(PATIENCE) for future in futures] == [*range(7), 100_000]
    assert [len(path.read_text().split()) for path in tmp_path.glob("*.started")] == [1] * 7


def test_further_calls_go_to_another_master_with_their_code_and_large_arguments(nodes, caplog):
    first = nodes.master("first", "--lend=nobody")
    second = nodes.master("second", "--lend=nobody", f"--peer={first.address}")
    nodes.worker(first, "one")
    nodes.worker(second, "two")
    until("the masters know each other", lambda: f"ALIVE {second.address}" in first.log())
    array = np.arange(100_000)
    with mutirao.Executor(to=f"{first.address},{second.address}") as pool:
        assert pool.submit(len, array).result(PATIENCE) == 100_000
        first.kill()
        assert pool.submit(len, np.ones(200_000)).result(PATIENCE) == 200_000
        assert (pool.submit(np.negative, array).result(PATIENCE) == -array).all()
    assert f"new jobs go to {second.address}" in caplog.text


def test_a_large_argument_is_stored_once_and_each_call_gets_it_as_it_was_at_its_submit(nodes):
    master = nodes.master("master")
    worker = nodes.worker(master, "worker", "--slots=2")
    # The only worker of a master would read the arguments where they are.
    nodes.worker(master, "idle", "--allow-exec=false")
    array = np.zeros(1 << 20)
    words = [str(number) for number in range(200_000)]

    def spoil(array, words, place):
        found = array.sum(), words[place]
        array += 1
        words.clear()
        return found

    with mutirao.Executor(to=master.address) as pool:
        futures = [pool.submit(spoil, array, words, place) for place in range(20)]
        assert [future.result() for future in futures] == [(0, str(place)) for place in range(20)]
        stored = sum(path.stat().st_size for path in worker.home.glob("state/*/*/files/**/*") if path.is_file())
        assert array.nbytes < stored < 2 * array.nbytes
        array[-1] = 7
        assert pool.submit(spoil, array, words, 0).result() == (7, "0")
        assert np.array_equal(pool.submit(np.negative, array).result(), -array)


def test_a_callback_can_submit_a_large_argument(pool, tmp_path):
    second = concurrent.futures.Future()
    first = pool.submit(gated(tmp_path), "first")
    first.add_done_callback(lambda _: second.set_result(pool.submit(len, bytes(1 << 20))))
    (tmp_path / "open").touch()
    assert second.result(PATIENCE).result(PATIENCE) == 1 << 20


def test_submit_returns_while_a_callback_waits_for_its_caller(pool, tmp_path):
    is_called = threading.Event()
    has_submitted = threading.Event()
    pool.submit(gated(tmp_path), "first").add_done_callback(lambda _: (is_called.set(), has_submitted.wait()))
    (tmp_path / "open").touch()
    assert is_called.wait(PATIENCE)
    try:
        futures = [pool.submit(len, bytes(size << 20)) for size in (1, 2, 3)]
    finally:
        has_submitted.set()
    assert [future.result() >> 20 for future in futures] == [1, 2, 3]


def test_modules_beside_the_script_travel_as_they_are_now_and_others_stay(cluster, tmp_path):
    (tmp_path / "tools").mkdir()
    (tmp_path / "tools/__init__.py").write_text("def answer():\n    import late\n    return late.ANSWER\n")
    (tmp_path / "passwords.py").write_text("")
    text = """
        import mutirao, os, passwords, tools
        sent = lambda: sorted(os.listdir(os.environ["SETUP_DIR"] + "/modules"))
        with mutirao.Executor() as pool:
            print(pool.submit(tools.answer).result(), *pool.submit(sent).result())
    """
    for answer in (1, 2):
        (tmp_path / "late.py").write_text(f"ANSWER = {answer}\n")
        assert printed_by(tmp_path, text) == (f"{answer} late.py tools\n", "")


def test_calls_follow_the_reload_of_a_module_that_they_reach_through_another(cluster, tmp_path):
    (tmp_path / "outer.py").write_text("import inner\ndef answer(): return inner.ANSWER")
    (tmp_path / "inner.py").write_text("ANSWER = 1")
    text = """
        import importlib, pathlib, mutirao, outer
        with mutirao.Executor() as pool:
            print(pool.submit(outer.answer).result())
            pathlib.Path("inner.py").write_text("ANSWER = 22")
            print(pool.submit(outer.answer).result())
            importlib.reload(outer.inner)
            print(pool.submit(outer.answer).result())
    """
    assert printed_by(tmp_path, text)[0].split() == ["1", "1", "22"]


def test_calls_see_the_globals_that_the_initializer_of_a_script_has_set(cluster, tmp_path):
    text = """
        import functools, mutirao
        model = None
        def load(name):
            global model
            model = name
        with mutirao.Executor(initializer=load, initargs=["big"]) as pool:
            print(*pool.map(lambda n: f"{model}{n}", range(2)))
        with mutirao.Executor(initializer=functools.partial(load, "small")) as pool:
            print(pool.submit(lambda: model).result())
    """
    assert printed_by(tmp_path, text)[0] == "big0 big1\nsmall\n"


def wheel_in(directory, answer):
    with zipfile.ZipFile(path := directory / "tiny-1.0-py3-none-any.whl", "w") as wheel:
        wheel.writestr("tiny-1.0.data/purelib/tiny.py", f"ANSWER = {answer}\nclass Thing: pass")
        wheel.writestr("tiny-1.0.dist-info/METADATA", "Metadata-Version: 2.1\nName: tiny\nVersion: 1.0\n")
        wheel.writestr("tiny-1.0.dist-info/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n")
        wheel.writestr("tiny-1.0.dist-info/RECORD", "")
    return path


def test_packages_are_prepared_once_and_again_after_an_edit(cluster, tmp_path):
    def look():
        import tiny

        return tiny.ANSWER, tiny.__file__, os.stat(tiny.__file__).st_mtime_ns

    def run(answer):
        (tmp_path / "requirements.txt").write_text(f"{wheel_in(tmp_path, answer)}\n")
        with mutirao.Executor(requirements=tmp_path / "requirements.txt") as pool:
            return pool.submit(look).result()

    first = run(1)
    assert first[0] == 1 and run(1) == first and run(2)[0] == 2
    with mutirao.Executor() as pool, pytest.raises(ModuleNotFoundError) as raised:
        pool.submit(look).result()
    assert "packages=" in str(raised.value.__cause__)
    with pytest.raises(mutirao.SetupError, match="missing.whl"):
        mutirao.Executor(packages=[str(tmp_path / "missing.whl")])


def test_a_result_may_need_a_package_that_the_caller_has_not_installed(cluster, tmp_path):
    text = f"""
        import mutirao
        def make():
            import tiny
            return tiny.Thing()
        for _ in range(2):
            with mutirao.Executor(packages=[{str(wheel_in(tmp_path, 5))!r}]) as pool:
                thing = pool.submit(make).result()
                print(type(thing).__name__)
                print(pool.submit(lambda it: "modules" in __import__("tiny").__file__.split("/"), thing).result())
    """
    printed, notes = printed_by(tmp_path, text)
    assert printed == "Thing\nFalse\n" * 2
    assert notes.count("a result needs tiny") == 1


def test_a_result_that_needs_a_module_of_the_worker_alone_says_so(cluster, tmp_path):
    (tmp_path / "only_there.py").write_text("class Thing: pass")

    def make():
        __import__("sys").path.append(str(tmp_path))
        return __import__("only_there").Thing()

    with mutirao.Executor() as pool, pytest.raises(ModuleNotFoundError, match="its result needs") as raised:
        pool.submit(make).result()
    assert raised.value.name == "only_there"


def test_without_a_cluster_it_starts_one_that_ends_with_the_program(tmp_path):
    if "NODE_TO" in os.environ:
        pytest.skip("somebody else has a master on the default port")
    text = f"""
        import mutirao, os, sys
        pool = mutirao.Executor(3, packages=[{str(wheel_in(tmp_path, 5))!r}])
        print(*pool.submit(lambda: (__import__("tiny").ANSWER, os.getpid())).result(), flush=True)
        print(mutirao.Client().rows(pool.batch, timeout=0.1) if sys.stdin.readline() else "")
    """
    temporary = tmp_path / "tmp"
    temporary.mkdir()
    for how in (None, signal.SIGKILL):
        process = script(tmp_path, text, stdin=subprocess.PIPE, env={**os.environ, "TMPDIR": str(temporary)})
        answer, resident = process.stdout.readline().split()
        if how:
            process.send_signal(how)
        _, errors = process.communicate("", PATIENCE)
        assert answer == "5" and "private cluster" not in errors
        until("its processes have ended", lambda: has_ended(resident))  # noqa: B023
        until("its files are deleted", lambda: not list(temporary.glob("mutirao-local-*" if how else "*")))  # noqa: B023


def test_the_master_of_another_account_is_not_taken_for_its_cluster(program, tmp_path, monkeypatch):
    # With keys, a master that has another state directory counts as another account's.
    monkeypatch.setenv("MUTIRAO_ACCOUNT_KEYS", "1")
    monkeypatch.delenv("NODE_TO", raising=False)
    (tmp_path / "main.py").write_text("import mutirao; print(mutirao.Executor(1).submit(abs, -5).result())")
    lines = """
        PATH=$PATH:/usr/sbin ip link set lo up
        XDG_STATE_HOME=$PWD/other "$0" master > log 2>&1 & trap "kill $!" EXIT
        until "$0" status 9101 > /dev/null 2>&1; do sleep 0.1; done
        "$1" main.py
    """
    isolated = ["unshare", "--map-root-user", "--net", "sh", "-ec", lines, program, sys.executable]
    assert subprocess.check_output(isolated, cwd=tmp_path, text=True, timeout=2 * PATIENCE) == "5\n"


def test_in_a_private_cluster_calls_have_the_arguments_and_variables_of_the_program(tmp_path):
    if "NODE_TO" in os.environ:
        pytest.skip("somebody else has a master on the default port")
    text = """
        import mutirao, os, sys
        os.environ.update(A="old", B="old")
        mutirao.Executor().shutdown()
        os.environ.update(A="new", C="new")
        del os.environ["B"]
        with mutirao.Executor(env={"C": "given"}) as pool:
            print(*pool.submit(lambda: [*sys.argv, *map(os.getenv, "ABC")]).result())
    """
    assert printed_by(tmp_path, text)[0] == "main.py new None given\n"


def test_a_master_that_is_named_and_absent_is_an_error():
    with pytest.raises(mutirao.ClusterError, match="nothing is listening"):
        mutirao.Executor(to=f"127.0.0.1:{free_port()}")


def test_the_caller_is_told_which_pythons_the_workers_have(cluster, monkeypatch):
    monkeypatch.setattr("mutirao._software._packages.PYTHON", "python3-99")
    with mutirao.Executor() as pool, pytest.raises(mutirao.NoWorkerError) as raised:
        pool.submit(abs, 1).result(PATIENCE)
    assert f"python3-{sys.version_info[1]}" in str(raised.value).partition("the workers have: ")[2]


def test_limits_of_jobs_apply_to_calls(cluster):
    with mutirao.Executor(timeout=1, attempts=1) as pool, pytest.raises(mutirao.JobError, match="timeout of 0:00:01"):
        pool.submit(time.sleep, 600).result()
    with mutirao.Executor(memory="100M") as pool, pytest.raises(mutirao.JobError, match="of memory"):
        pool.submit(lambda: (b"x" * (300 << 20), time.sleep(600))).result()
    with mutirao.Executor(needs=["gpu=0"]) as pool, pytest.raises(mutirao.ClusterError, match="bad count"):
        pool.submit(abs, 1).result()


def test_a_function_needs_the_rights_of_a_command_and_users_share_no_process(nodes, program, monkeypatch):
    secret = nodes.directory / "secret"
    subprocess.run([program, "admin", "secret", secret], check=True, capture_output=True)
    master = nodes.master("master", f"--secret-file={secret}")
    nodes.worker(master, "worker", f"--secret-file={secret}", "--slots=1")

    def place_for(*options):
        words = [program, "admin", "token", f"--secret-file={secret}", "--role=user", *options]
        monkeypatch.setenv(
            "NODE_TOKEN", subprocess.run(words, check=True, capture_output=True, text=True).stdout.strip()
        )
        pool = pools.enter_context(mutirao.Executor(to=master.address))
        pool._calls.home.process_key = "the same"
        return pool.submit(lambda: (os.getpid(), Path(os.environ["SETUP_DIR"]))).result()

    with contextlib.ExitStack() as pools:
        ana, rui, again = (place_for(f"--subject={name}", "--method=shell.run") for name in ("ana", "rui", "ana"))
    assert ana == again and ana[0] != rui[0] and ana[1] != rui[1]
    with pools, pytest.raises(mutirao.ClusterError, match="shell.run"):
        place_for("--subject=eva")


def test_a_client_returns_a_batch_as_rows_that_pandas_takes(cluster, tmp_path):
    client = mutirao.Client()
    inputs = [{"rate": 0.5, "name": "-a, 'b'"}, {"rate": 2, "name": "007"}]
    batch = client.each("""echo '{"loss": '{rate}', "seen": "'$WHO'"}'; test {rate} = 2""", inputs, env={"WHO": "me"})
    frame = pandas.DataFrame(client.rows(batch))
    assert frame[["rate", "name"]].to_dict("records") == inputs
    assert frame[["status", "loss", "seen"]].values.tolist() == [["NOK", 0.5, "me"], ["OK", 2, "me"]]
    (tmp_path / "data").write_text("text")
    assert client.rows(client.submit(["cat", "data"], input=[tmp_path / "data"]))[0]["output"] == "text"
    with pytest.raises(TimeoutError):
        client.rows(client.submit("true", delay=600), timeout=0.1)
    with pytest.raises(mutirao.ClusterError):
        client.rows("unknown")


def test_a_service_works_with_the_package(tmp_path):
    text = "import mutirao\nmutirao.method(abs)\nmutirao.serve()"
    process = script(tmp_path, text, stdin=subprocess.PIPE)
    out, _ = process.communicate('{"ID":1,"METHOD":"abs","PARAMS":-2}\n', PATIENCE)
    assert json.loads(out) == {"ID": 1, "RESULT": 2}
