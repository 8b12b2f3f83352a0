"""Two labs whose workers are confined, and so have only the system's Python and no network."""

import os
import socket
import subprocess
import sys
import time
from pathlib import Path

import joblib
import mutirao
import numpy as np
import pandas as pd
import pytest
from nodes import PATIENCE, until
from sklearn.datasets import load_digits
from sklearn.model_selection import GridSearchCV, cross_val_score
from sklearn.svm import SVC

pytestmark = pytest.mark.skipif(
    not Path(f"/usr/bin/python3.{sys.version_info[1]}").exists(), reason="the system has another Python"
)


@pytest.fixture
def labs(nodes, program, monkeypatch):
    """The master of the caller, which has no worker yet. Its neighbour `rui` has one, which calls may use."""

    def admin(*words):
        return subprocess.run([program, "admin", *words], check=True, capture_output=True, text=True).stdout

    own, other, token = (nodes.directory / name for name in ("own.secret", "other.secret", "token"))
    admin("secret", own)
    admin("secret", other)
    token.write_text(admin("token", f"--secret-file={own}", "--role=neighbour", "--subject=rui", "--confined"))
    home = nodes.master("home", f"--secret-file={own}")
    away = nodes.master("away", f"--secret-file={other}", f"--neighbour={home.address},token-file={token},confined=yes")
    nodes.worker(away, "guest-room", f"--secret-file={other}", "--slots=1")
    monkeypatch.setenv("NODE_TO", home.address)
    monkeypatch.setenv("NODE_SECRET_FILE", str(own))
    monkeypatch.setenv("NODE_NEIGHBOURS", "1")
    home.add_worker = lambda: nodes.worker(home, "own-room", f"--secret-file={own}", "--slots=1", "--confine")
    return home


def test_a_function_at_a_neighbour_is_confined_and_returns_only_data_unless_it_is_trusted(labs, tmp_path):
    (tmp_path / "private").touch()
    with mutirao.Executor() as pool:
        assert pool.submit(lambda data: len(data), bytes(1 << 20)).result() == 1 << 20
        for forbidden in ((tmp_path / "private").read_text, lambda: socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)):
            error = pool.submit(forbidden).exception()
            assert isinstance(error, PermissionError) and isinstance(error, mutirao.RemoteError)
        error = pool.submit(lambda: {}["k"]).exception()
        assert (error.name, error.text) == ("KeyError", "'k'") and "at the neighbour rui" in str(error.__cause__)
        with pytest.raises(mutirao.UntrustedResultError, match=r"neighbour rui and holds 'pathlib.*trust=\['rui'\]"):
            pool.submit(Path, "a").result()
    with mutirao.Executor(trust=["rui"]) as pool:
        assert pool.submit(Path, "a").result() == Path("a")
        assert type(pool.submit(lambda: {}["k"]).exception()) is KeyError


def test_a_call_whose_result_may_not_be_loaded_runs_again_at_home_and_its_kind_stays_there(labs, monkeypatch):
    def place(padding):
        return Path(os.environ["SETUP_DIR"]), padding

    def hints():
        return [text for text in notes if "trust=['rui']" in text]

    notes = []
    monkeypatch.setattr("mutirao._cluster._calls.note", notes.append)
    labs.add_worker()
    with mutirao.Executor(local=True) as other, mutirao.Executor() as pool, mutirao.Executor(attempts=1) as once:
        in_the_way = other.submit(time.sleep, 3600)
        try:
            until("the own slot is taken", in_the_way.running)
            assert isinstance(once.submit(place, b"").exception(), mutirao.UntrustedResultError)
            assert pool.submit(abs, -1).result() == 1
            calls = [pool.submit(place, bytes(1 << 20))]
            until("the program is told", hints)
            calls.append(pool.submit(place, b""))
            assert "guest-room" in pool.submit(os.getenv, "SETUP_DIR").result()
        finally:
            in_the_way.cancel()
        assert all("own-room" in str(call.result()[0]) for call in calls)
    assert len(mutirao.Client().rows(pool.batch)) == 5 and len(hints()) == 1


def test_a_stored_result_must_pass_the_present_trust_and_its_repetition_at_home_is_kept(labs, tmp_path, monkeypatch):
    (tmp_path / "project").mkdir()
    monkeypatch.chdir(tmp_path / "project")

    def run(**options):
        with mutirao.Executor(batch="fit", update=True, **options) as pool:
            return pool.submit(lambda: Path(os.environ["SETUP_DIR"], os.environ["JOB_ID"])).result()

    trusted = run(trust=["rui"])
    with pytest.raises(mutirao.UntrustedResultError):
        run()
    assert run(trust=["rui"]) == trusted
    labs.add_worker()
    at_home = run()
    assert "own-room" in str(at_home) and run() == at_home


def test_a_call_that_hides_a_denial_has_no_result_but_one_that_does_without_a_setting_has(labs, tmp_path, caplog):
    def size(path):
        try:
            return len(Path(path).read_bytes())
        except OSError:
            return 0

    (tmp_path / "rows").write_text("abc")
    with mutirao.Executor() as pool:
        assert "was denied" in str(pool.submit(size, tmp_path / "rows").exception())
        assert [pool.submit(size, "/proc/cmdline").result() for _ in range(3)] == [0, 0, 0]
    assert caplog.text.count("the sandbox denied access to /proc/cmdline") == 1


def test_a_neighbour_gets_only_named_variables_and_a_named_credential_keeps_calls_in_the_lab(labs, monkeypatch):
    for name in "SEED", "UNNAMED", "SERVICE_TOKEN":
        monkeypatch.setenv(name, name.lower())
    with mutirao.Executor() as pool:
        # Without `eval`, the text of this module would be sent.
        look = eval("lambda _: [os.getenv(name.upper()) for name in ('seed', 'unnamed', 'service_token')]", {"os": os})
        assert pool.submit(look, "SEED").result() == ["seed", None, None]
        call = pool.submit(look, "SERVICE_TOKEN")
        labs.add_worker()
        assert call.result() == ["seed", "unnamed", "service_token"]


def test_the_caller_is_told_which_pythons_both_labs_have(labs, monkeypatch):
    labs.add_worker()
    monkeypatch.setattr("mutirao._software._packages.PYTHON", "python3-99")
    with mutirao.Executor() as pool, pytest.raises(mutirao.NoWorkerError) as raised:
        pool.submit(abs, 1).result(PATIENCE)
    assert str(raised.value).count("the workers have: ") == 2


def test_a_confined_setup_keeps_its_directory_and_its_jobs_cannot_change_that(labs):
    client = mutirao.Client()
    for expected in ("1", "2"):
        batch = client.each("wc -l < runs; echo {} 2>&- >> runs || true", "ab", setup="echo >> runs", workdir=".")
        assert [str(row["output"]) for row in client.rows(batch)] == [expected] * 2


def test_scikit_learn_runs_in_both_labs_with_the_scores_of_one_machine(labs):
    features, labels = load_digits(return_X_y=True)

    def fit(penalty):
        import sklearn

        is_sent = sklearn.__file__.startswith(os.environ.get("SETUP_DIR", "nowhere"))
        return cross_val_score(SVC(C=penalty), features, labels, cv=2), sklearn.__file__ if is_sent else None

    def search():
        grid = GridSearchCV(SVC(), {"C": [0.1, 1, 10], "gamma": [0.001, 0.01]}, n_jobs=-1, cv=3)
        return grid.fit(features, labels).cv_results_["mean_test_score"]

    with joblib.parallel_config(backend="sequential"):
        expected = search()
    with mutirao.Executor(packages=["scikit-learn"]) as pool:
        [(scores, place)] = pool.map(fit, [1])
        assert np.array_equal(scores, fit(1)[0]) and "guest-room" in place
    with joblib.parallel_config(backend="mutirao", packages=["scikit-learn"]):
        assert np.array_equal(search(), expected)
        labs.add_worker()
        assert np.array_equal(search(), expected)


def test_a_neighbour_returns_data_frames_without_trust(labs):
    # With pyarrow installed here, strings would need it at the neighbour too.
    with pd.option_context("mode.string_storage", "python"):
        days = pd.date_range("2026", periods=2, tz="Europe/Lisbon")
        frame = pd.DataFrame({"key": ["a", None], "x": [0.5, 1]}, days)
    with mutirao.Executor(packages=["pandas"]) as pool:
        result = pool.submit(lambda: {"all": frame, "sums": frame.groupby("key").x.sum()}).result()
        pd.testing.assert_frame_equal(result["all"], frame)
        assert result["sums"].to_dict() == {"a": 0.5}
        assert isinstance(pool.submit(pd.Series, [len]).exception(), mutirao.UntrustedResultError)


def test_large_arguments_travel_after_all_if_the_only_worker_cannot_read_them(labs, capsys):
    labs.add_worker()
    with mutirao.Executor(attempts=1, local=True) as pool:
        data = pool.share(bytes(range(256)) * 10_000)
        assert list(pool.map(lambda place: print(place) or data[place], range(20))) == list(range(20))
    assert sorted(map(int, capsys.readouterr().out.split())) == list(range(20))
