"""Calls and commands get the environment variables that their program has when it submits them."""

import os
import subprocess

import joblib
import mutirao
import pytest
from test_executor import printed_by

CREDENTIALS = ("CODE_TOKEN", "MODULE_TOKEN", "ARGUMENT_TOKEN", "FILE_TOKEN", "OTHER_TOKEN")


@pytest.fixture(params=["lab", "private"])
def anywhere(request, isolation, monkeypatch):
    if request.param == "lab":
        monkeypatch.setenv("NODE_TO", request.getfixturevalue("cluster").address)
    elif "NODE_TO" in os.environ:
        pytest.skip("somebody else has a master on the default port")


def test_calls_see_what_the_terminal_and_the_script_have_set(anywhere, tmp_path, monkeypatch):
    monkeypatch.setenv("SEED", "7")
    monkeypatch.setenv("OUTPUT", "mine")
    (tmp_path / "settings.py").write_text("import os\nSEED = os.environ.get('SEED', '0')")
    text = """
        import os, time, mutirao, settings
        def look():
            return settings.SEED, os.getenv("OUTPUT"), os.getenv("STAGE"), time.localtime(0).tm_hour
        os.environ.update(TZ="UTC-3", STAGE="first")
        with mutirao.Executor(1, input="settings.py", output_dir="out") as pool:
            print(*pool.submit(look).result())
            os.environ["TZ"] = "UTC-5"
            del os.environ["STAGE"]
            print(*pool.submit(look).result())
    """
    assert printed_by(tmp_path, text) == ("7 mine first 3\n7 mine None 5\n", "")


def test_a_variable_that_compiled_code_reads_reruns_calls_and_is_named(anywhere, tmp_path, monkeypatch):
    text = """
        import ctypes, time, mutirao
        def rate():
            getenv = ctypes.CDLL(None).getenv
            getenv.restype = ctypes.c_char_p
            return getenv(b"rate".upper()).decode(), time.time()
        with mutirao.Executor(batch="variables", update=True) as pool:
            print(*pool.submit(rate).result())
    """

    def run(name, value):
        monkeypatch.setenv(name, value)
        return printed_by(tmp_path, text)

    first, in_new_terminal, changed = run("RATE", "1"), run("TMUX_PANE", "9"), run("RATE", "2")
    assert first[0] == in_new_terminal[0] and first[0].startswith("1 ")
    assert changed[0].startswith("2 ") and "$RATE" in changed[1]


def test_a_credential_is_passed_only_if_it_is_named_and_a_failure_lists_the_others(cluster, tmp_path, monkeypatch):
    for name in CREDENTIALS:
        monkeypatch.setenv(name, "hunter2")
    (tmp_path / "login.py").write_text("NAME = 'MODULE_TOKEN'")
    (tmp_path / "config.yaml").write_text("key: ${oc.env:FILE_TOKEN}")
    text = """
        import os, mutirao, login
        def passed(*_):
            return [name[:-6] for name, value in sorted(os.environ.items()) if value == "hunter2"]
        with mutirao.Executor(input="config.yaml") as pool:
            print(*pool.submit(passed, "MY_OTHER_TOKEN").result())
            print(*pool.submit(lambda: passed("CODE_TOKEN", login)).result())
            print(*pool.submit(passed, "ARGUMENT_TOKEN").result())
            pool.submit(int, "").exception(), pool.submit(int, "").exception()
    """
    out, errors = printed_by(tmp_path, text)
    assert out.splitlines() == ["FILE", "CODE FILE MODULE", "ARGUMENT CODE FILE MODULE"]
    assert [name for name in CREDENTIALS if name in errors] == ["OTHER_TOKEN"] and errors.count("credentials") == 1


@pytest.mark.parametrize("inherit_env", [None, False])
def test_joblib_and_the_client_pass_variables_unless_that_is_turned_off(cluster, program, monkeypatch, inherit_env):
    monkeypatch.setenv("COLOUR", "vermilion")
    monkeypatch.setenv("PYTHONSAFEPATH", "1")
    expected = "vermilion" if inherit_env is None else "none"
    with joblib.parallel_config("mutirao", inherit_env=inherit_env):
        colour, job = joblib.Parallel(2)(joblib.delayed(os.getenv)(name, "none") for name in ("COLOUR", "JOB_ID"))
    assert colour == expected and b"vermilion" not in subprocess.check_output([program, "job", "show", job, "--json"])
    client = mutirao.Client()
    line = "[[ -n $BASH ]] && echo ${COLOUR:-none}"
    batch = client.each(f"{line} # {{}}", [1], inherit_env=inherit_env)
    client.submit(line, batch=batch, inherit_env=inherit_env)
    assert [row["output"] for row in client.rows(batch)] == [expected] * 2
