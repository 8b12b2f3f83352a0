"""Values that many calls read, with `share` and as plain arguments."""

import functools
import pickle

import joblib
import mutirao
import numpy as np
import pytest
from test_arguments import Caller

WORDS = [f"word {number}" for number in range(10_000)]


def test_a_call_finds_the_value_wherever_the_handle_stands(cluster):
    def last(table):
        return table["words"][-1], table["numbers"][-1]

    table = {"words": WORDS, "numbers": np.arange(10_000)}
    with mutirao.Executor() as pool:
        handle = pool.share(table)
        table.clear()
        calls = [
            pool.submit(last, table=handle),
            pool.submit(lambda nested: nested[0] is handle and last(handle), [handle]),
            pool.submit(functools.partial(last, handle)),
            pool.submit(pool.share(lambda: last(handle))),
        ]
        results = [call.result() for call in calls] + list(pool.map(last, [handle] * 2, chunksize=2))
        with joblib.parallel_config(backend="mutirao", initializer=last, initargs=[handle]):
            results += joblib.Parallel(2)([joblib.delayed(last)(handle)])
    assert results == [(WORDS[-1], 9999)] * 7
    with pytest.raises(RuntimeError, match="was shut down"):
        pickle.dumps(handle)


@pytest.mark.parametrize("is_shared", [False, True])
@pytest.mark.parametrize("make", [list, np.array, functools.partial(np.array, dtype=object)])
def test_no_call_sees_what_another_has_changed(tmp_path, make, is_shared):
    def change(table):
        before = table[0][0], table[2][0], table[3][0].pop()
        table[0][0] = "new"
        return *before, table[1][0], table[2][0]

    call = Caller(tmp_path)
    column = make(WORDS)
    table = [column, column, make(WORDS), [[word] for word in WORDS]]
    argument = call.arguments.share(table) if is_shared else table
    assert [call(change, argument) for _ in range(2)] == [("word 0", "word 0", "word 0", "new", "word 0")] * 2


@pytest.mark.parametrize("make", [list, functools.partial(np.array, dtype=object)])
def test_strings_are_loaded_once_until_the_caller_changes_their_collection(tmp_path, make):
    call = Caller(tmp_path)
    column = make([*WORDS, 1])
    assert len({call(lambda column: id(column[0]), column) for _ in range(3)}) == 1
    assert [file.path.suffix for file in call.files] == [".column"]
    column[-1] = True
    assert call(lambda column: column[-1], column) is True
    assert call(lambda word, words: word is words[7], WORDS[7], WORDS)


@pytest.mark.parametrize(
    "view", [lambda whole: whole, np.transpose, lambda whole: whole[::-1, ::2], lambda whole: whole.view("M8[s]")]
)
@pytest.mark.parametrize("is_mapped", [False, True])
def test_an_array_of_any_layout_is_stored_once_for_each_of_its_states(tmp_path, view, is_mapped):
    whole = np.memmap(tmp_path / "map", "i8", "w+", shape=(400, 400)) if is_mapped else np.empty((400, 400), "i8")
    whole.flat = range(whole.size)
    array = view(whole)
    call = Caller(tmp_path)
    for corner in (1, 1, 2):
        whole[0, 0] = corner
        found = call(lambda array: array, array)
        assert np.array_equal(found, array) and (type(found), found.flags.fnc) == (type(array), array.flags.fnc)
    assert call.stored() == 2 * array.nbytes


def test_the_files_go_with_the_handle(tmp_path):
    share = Caller(tmp_path).arguments.share
    handles = [share([WORDS, np.full(10_000, number)]) for number in (1, 1, 2)]
    assert list(tmp_path.iterdir())
    handles.clear()
    assert not list(tmp_path.iterdir())


def test_the_only_worker_reads_large_arguments_where_they_are(nodes):
    master = nodes.master("master", "--max-file-bytes=1M")
    nodes.worker(master, "worker", "--slots=1")
    with mutirao.Executor(to=master.address) as pool:
        assert list(pool.map(len, [pool.share(bytes(3 << 20))] * 20)) == [3 << 20] * 20
