"""What the process of a call shares with its program: globals, variables, output, and its end."""

import os
import subprocess
import time

import mutirao
import pytest
from mutirao import _logs
from mutirao._cluster._keywords import with_keywords
from test_executor import printed_by, wheel_in


@pytest.mark.parametrize("options", ["", "max_tasks_per_child=1", "batch='exit', update=True"])
def test_shutdown_waits_for_a_normal_exit(cluster, tmp_path, options):
    text = f"""
        import atexit, ctypes, gzip, os, time, mutirao
        def begin():
            global out
            out = gzip.open("rows.gz", "wt")
            atexit.register(lambda: time.sleep(0.7) or print("bye"))
        def add():
            out.write("row")
            ctypes.CDLL(None).puts(b"from C")
            return os.getpid()
        with mutirao.Executor(1, begin, {options}) as pool:
            pid = pool.submit(add).result()
            print("done")
        print(gzip.open("rows.gz", "rt").read(), os.path.exists(f"/proc/{{pid}}"))
    """
    assert printed_by(tmp_path, text)[0] == "from C\ndone\nbye\nrow False\n"


def test_an_initializer_passes_on_only_what_it_changes(cluster, tmp_path):
    text = """
        import argparse, threading, mutirao
        rate, config, args, cache = 0, {"rate": 0}, argparse.Namespace(rate=0), []
        def begin():
            args.device = fit.device = "gpu"
            cache.append((threading.Lock(), rate, config["rate"]))
        def fit():
            cache.append(0)
            return rate, config["rate"], args.rate, args.device, fit.device, len(cache)
        with mutirao.Executor(1, begin) as pool:
            for rate in 0, 1:
                config["rate"] = args.rate = rate
                print(*pool.submit(lambda: fit()).result())
    """
    assert printed_by(tmp_path, text)[0] == "0 0 0 gpu gpu 2\n1 1 1 gpu gpu 3\n"


def test_the_records_of_calls_reach_the_handlers_of_the_program(cluster, tmp_path):
    module = "import logging\nlog = logging.getLogger(__name__)\nlog.{}"
    (tmp_path / "chatty.py").write_text(module.format("setLevel('ERROR')"))
    (tmp_path / "own.py").write_text(module.format("addHandler(logging.StreamHandler())"))
    text = """
        import logging, sys, chatty, mutirao, own
        def fit(word):
            logging.debug("hidden"), logging.info("%s", word), logging.getLogger("noisy").warning("noise")
            chatty.log.debug("details"), own.log.info("once")
        def fail():
            try: 1 / 0
            except Exception: logging.exception("é" * 9000, extra={"step": 3, "where": sys.stdin})
        def nest():
            with mutirao.Executor() as inner: inner.submit(fit, "nested").result()
        def keep():
            logging.basicConfig(filename="of-call.log"), logging.info("kept")
        with mutirao.Executor(1) as pool:
            pool.submit(fit, "hidden").result()
            logging.basicConfig(filename="run.log", level="INFO", format="%(levelname)s %(funcName)s %(message)s")
            logging.root.handlers[0].addFilter(lambda record: not hasattr(record, "step") or not print(record.step + 1))
            logging.getLogger("noisy").setLevel("ERROR"), chatty.log.setLevel("DEBUG")
            pool.submit(fit, "shown").result()
        with mutirao.Executor(1, max_tasks_per_child=1) as pool:
            for call in nest, keep, fail:
                pool.submit(call).result()
            logging.disable(logging.INFO)
            pool.submit(fit, "hidden").result()
    """
    assert printed_by(tmp_path, text) == ("4\n", "WARNING:noisy:noise\nonce\nonce\n")
    log = (tmp_path / "run.log").read_text("utf-8").splitlines()
    others = ["DEBUG fit details", "INFO fit once"]
    assert log[:6] == ["INFO fit shown", *others, "INFO fit nested", *others]
    assert (log[6], log[-1]) == ("ERROR fail " + "é" * 9000, "ZeroDivisionError: division by zero")
    assert (tmp_path / "of-call.log").read_text() == "INFO:root:kept\n"


@pytest.mark.parametrize("size", [1, 7, 1000])
def test_records_are_told_from_other_output_wherever_it_is_cut(size, capsys, caplog):
    record = '\x1elog ["root", {"msg": "%d", "args": 1, "levelno": 30, "getMessage": 1}]\n'
    others = ["50%\r", "\x1e \x1elog no record\n", "\x1elog []\nend"]
    text = record.join(others)
    pending = ""
    for start in range(0, len(text), size):
        pending = _logs.show(pending + text[start : start + size])
    assert (capsys.readouterr().err, caplog.messages) == ("".join(others), ["%d"] * 2)


def test_inherited_variables_are_those_at_submit_and_are_not_listed(cluster, program, monkeypatch):
    for name in "GIVEN", "SSH_TTY", "LONG":
        monkeypatch.setenv(name, "x" * 70_000)
    with mutirao.Executor(inherit_env=True, env={"GIVEN": "given"}) as pool:
        for value in "hunter2", "hunter\udcff":
            monkeypatch.setenv("KEY", value)
            key, given, of_session = pool.map(os.getenv, ["KEY", "GIVEN", "SSH_TTY"])
            assert (key, given) == (value, "given") and of_session != os.environ["SSH_TTY"]
        job = pool.submit(os.getenv, "JOB_ID").result()
    assert b"hunter" not in subprocess.check_output([program, "job", "show", job, "--json"])


def test_a_changed_inherited_variable_reruns_calls_and_is_named(cluster, tmp_path, monkeypatch):
    def run(name, value):
        monkeypatch.setenv(name, value)
        pool = "mutirao.Executor(batch='inherits', update=True, inherit_env=True)"
        return printed_by(tmp_path, f"import time, mutirao\nprint({pool}.submit(time.time).result())")

    first, in_new_terminal, changed = run("RATE", "1"), run("TMUX_PANE", "9"), run("RATE", "2")
    assert first[0] == in_new_terminal[0] != changed[0] and "$RATE" in changed[1]


def test_a_second_run_begins_on_the_worker_that_has_its_packages(nodes, tmp_path):
    master = nodes.master("master")
    # This makes every installation slow enough to be reported.
    (tmp_path / "sitecustomize.py").write_text("import sys, time\ntime.sleep('install' in sys.argv)")
    for name in "ab":
        nodes.worker(master, name, env={"WHO": name, "PYTHONPATH": tmp_path})
    packages = [wheel_in(tmp_path, 1)]
    pools = (mutirao.Executor(to=master.address, packages=packages) for _ in range(2))
    assert len({pool.submit(os.getenv, "WHO").result() for pool in pools}) == 1


def test_messages_name_keywords_instead_of_options(cluster):
    with mutirao.Executor(memory="50M", attempts=1) as pool, pytest.raises(mutirao.JobError, match="raise memory=$"):
        pool.submit(lambda: (b"x" * (99 << 20), time.sleep(60))).result()
    kept = ' `node each --input .` "a --env b" --guest-limit --setup-input'
    assert with_keywords("--slots 4 (--job-timeout) --local" + kept) == "slots=4 (timeout=) local=True" + kept
