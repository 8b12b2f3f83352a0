"""How the process on a worker knows whether it is confined."""

import mutirao
import pytest
import test_labs


@pytest.mark.parametrize("is_confined", [False, pytest.param(True, marks=test_labs.pytestmark)])
def test_the_variables_of_an_executor_cannot_change_it(nodes, is_confined):
    master = nodes.master("master")
    nodes.worker(master, "worker", "--slots=1", *(["--confine"] if is_confined else []))
    with mutirao.Executor(to=master.address, env={"JOB_CONFINED": str(int(not is_confined))}) as pool:
        expression = "__import__('mutirao')._worker._sandbox.IS_CONFINED"
        assert pool.submit(eval, expression).result() is is_confined


@test_labs.pytestmark
def test_a_plainly_invited_machine_is_told_how_to_leave_the_sandbox(machine, monkeypatch, tmp_path, capfd):
    private = tmp_path / "private.txt"
    private.write_text("private")
    machine("lab", "up", "--has=lab")
    machine("home", "join", machine("lab", "invite").split()[-1])
    monkeypatch.delenv("NODE_TO", raising=False)
    with mutirao.Executor(needs=["lab"]) as pool:
        assert isinstance(pool.submit(eval, f"open({str(private)!r}).read()").exception(), PermissionError)
    assert "invite --trust" in capfd.readouterr().err
