"""Inside a call, `pickle` and child processes find the functions and classes of the script by their names."""

import importlib.util

import pytest
from test_executor import printed_by


@pytest.mark.parametrize("method", ["fork", "forkserver", "spawn"])
def test_a_pool_inside_a_call_finds_the_definitions_of_the_script(cluster, tmp_path, method):
    (tmp_path / "rates.py").write_text("RATE = 10")
    text = f"""
        import dataclasses, enum, logging, multiprocessing, pathlib, pickle, threading, mutirao, rates
        from concurrent.futures import ProcessPoolExecutor
        logging.basicConfig(level="INFO", format="logged %(message)s")
        pathlib.Path("rates.py").write_text("RATE = 'never loaded'")
        offset = guard = None
        Sign = enum.Enum("Sign", "PLUS MINUS")
        @dataclasses.dataclass
        class Point:
            x: int
            sign: Sign = Sign.MINUS
        def begin(value):
            global offset, guard
            offset, guard = value, threading.Lock()
        def main(point):
            with guard:
                logging.info("%d", point.x)
                return Point(point.x * rates.RATE + offset)
        def call():
            begin(0)
            context = multiprocessing.get_context("{method}")
            with context.Pool(1, begin, [1]) as first, ProcessPoolExecutor(1, context, begin, [2]) as second:
                found = [*first.map(main, [Point(1)]), second.submit(main, Point(2)).result()]
            return found == [Point(11), Point(22)] == pickle.loads(pickle.dumps(found))
        with mutirao.Executor(1) as pool:
            print(pool.submit(call).result(), pool.submit(call).result())
    """
    assert printed_by(tmp_path, text) == ("True True\n", "logged 1\nlogged 2\n" * 2)


def test_a_data_loader_inside_a_call_reads_a_dataset_of_the_script(cluster, tmp_path):
    if not importlib.util.find_spec("torch"):
        pytest.skip("it needs PyTorch")
    text = """
        import io, mutirao, torch
        class Squares(torch.utils.data.Dataset):
            def __len__(self): return 4
            def __getitem__(self, index): return index * index
        def total(batch): return torch.tensor(batch).sum()
        def load(method):
            torch.save(Squares(), io.BytesIO())
            options = {"num_workers": 1, "collate_fn": total, "multiprocessing_context": method}
            return [int(batch) for batch in torch.utils.data.DataLoader(Squares(), 2, **options)]
        with mutirao.Executor(1) as pool:
            print(*pool.map(load, ["fork", "forkserver", "spawn"]))
    """
    assert printed_by(tmp_path, text)[0] == "[1, 13] [1, 13] [1, 13]\n"
