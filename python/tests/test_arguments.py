"""What a function finds in its arguments, and how often they are stored. These tests need no cluster."""

import os
from types import SimpleNamespace

import numpy as np
import pytest
from mutirao._code._kit import Kit
from mutirao._pickling import _data
from mutirao._pickling._arguments import Arguments
from mutirao._worker import _runner


class Caller:
    def __init__(self, directory, shares_disk=False):
        self.directory = directory
        self.arguments = Arguments(Kit([]), directory, shares_disk)
        self.files = set()

    def __call__(self, function, *args):
        pickled, files = self.arguments.call((function, args, {}), (function, *args))
        self.files.update(files)
        return _data.load(_runner._call(pickled, str(self.directory), is_guest=False)[0])

    def stored(self):
        return sum(file.path.stat().st_size for file in self.files)


@pytest.mark.parametrize("size", [10, 100_000])
def test_arguments_and_the_function_refer_to_the_same_objects_at_any_size(tmp_path, size):
    model = SimpleNamespace(weights=[0.5] * size, bias=np.zeros(size), settings={})
    optimiser = SimpleNamespace(weights=model.weights, bias=model.bias)

    def compare(settings, optimiser, given):
        return [
            given is model,
            settings is model.settings,
            optimiser.weights is model.weights,
            optimiser.bias is model.bias,
        ]

    assert Caller(tmp_path)(compare, model.settings, optimiser, model) == [True] * 4


def test_a_shared_argument_is_not_stored_again_behind_each_large_one_that_changes(tmp_path):
    call = Caller(tmp_path)
    shared = [{"name": f"{number:100}"} for number in range(20_000)]
    sizes = []
    for nth in range(10):
        own = [f"{nth} {number}" for number in range(5000 + nth)]
        assert call(lambda own, shared: (own[-1], shared[-1]), own, shared) == (own[-1], shared[-1])
        sizes.append(call.stored())
    assert sizes[-1] < 2.5 * sizes[0]


@pytest.mark.parametrize("columns", [40, 1100])
def test_a_wide_table_is_stored_once_and_needs_few_open_files(tmp_path, columns):
    call = Caller(tmp_path)
    table = [np.full((100, 50), number, order="F") for number in range(columns)]
    for place in (0, 1, columns - 1):
        value, descriptors = call(lambda table, place: (table[place][0, 0], os.listdir("/dev/fd")), table, place)
        assert value == place and len(descriptors) < len(os.listdir("/dev/fd")) + 200
    assert call.stored() < 1.1 * columns * table[0].nbytes


@pytest.mark.parametrize("view", [lambda whole: whole, np.asarray, np.transpose, lambda whole: whole[:0:-1, 1::2]])
def test_writes_to_a_memmap_arrive_or_raise(tmp_path, view):
    whole = np.lib.format.open_memmap(tmp_path / "table.npy", "w+", int, (3, 4))
    expected = np.zeros((3, 4), int)

    def fill(array):
        array[0] = 7

    with pytest.raises(ValueError, match="read-only"):
        Caller(tmp_path)(fill, view(whole))
    Caller(tmp_path, shares_disk=True)(fill, view(whole))
    fill(view(expected))
    assert np.array_equal(whole, expected)
    assert Caller(tmp_path)(np.ndarray.tolist, view(whole)) == view(expected).tolist()
    Caller(tmp_path)(fill, whole.copy())
