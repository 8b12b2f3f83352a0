"""Calls have the script's settings of libraries, and a setting that cannot travel fails the calls that need it."""

import subprocess
import sys

import pytest
from nodes import PATIENCE

pytestmark = pytest.mark.usefixtures("cluster")

# For each library: its imports, the statements that change it, and an expression with a part for each of them.
CASES = {
    "matplotlib": (
        "import matplotlib",
        "matplotlib.rc('lines', linewidth=7); matplotlib.use('svg')",
        "matplotlib.rcParams['lines.linewidth'], matplotlib.get_backend()",
    ),
    "pandas": (
        "import pandas as pd",
        "pd.options.display.float_format = lambda x: f'<{x}>'; pd.set_option('display.max_colwidth', 6)",
        "str(pd.Series([0.5])), str(pd.DataFrame(['a long text']))",
    ),
    "sklearn": (
        "import sklearn.preprocessing",
        "sklearn.set_config(transform_output='pandas')",
        "type(sklearn.preprocessing.StandardScaler().fit_transform([[1], [2]])),",
    ),
    "xarray": (
        "import xarray as xr",
        "xr.set_options(arithmetic_join='outer')",
        "(xr.DataArray([1], {'x': [0]}) + xr.DataArray([1], {'x': [1]})).size,",
    ),
    "astropy": (
        "from astropy import coordinates as c, cosmology as co, table, units as u",
        "co.default_cosmology.set('WMAP5'); c.galactocentric_frame_defaults.set('pre-v4.0'); "
        "u.set_enabled_equivalencies(u.spectral()); table.conf.auto_colname = 'c{0}'",
        "c.Distance(z=1), c.Galactocentric().galcen_distance, u.m.is_equivalent(u.Hz), table.Table([[1]]).colnames",
    ),
    "polars": (
        "import polars as pl",
        "pl.Config.set_float_precision(1); pl.Config.set_tbl_rows(2)",
        "str(pl.Series([0.123])), str(pl.Series(range(5)))",
    ),
    "jax": (
        "import jax",
        "jax.config.update('jax_enable_x64', True); jax.config.update('jax_default_prng_impl', 'rbg')",
        "jax.numpy.ones(1).dtype, jax.random.PRNGKey(0).shape",
    ),
    "torch": (
        "import torch",
        "torch.set_default_dtype(torch.float64); torch.use_deterministic_algorithms(True); "
        "torch.set_grad_enabled(False); torch.backends.cudnn.benchmark = True",
        "torch.ones(1).dtype, torch.are_deterministic_algorithms_enabled(), torch.is_grad_enabled(), "
        "torch.backends.cudnn.benchmark",
    ),
    "locale": ("import locale", "locale.setlocale(locale.LC_TIME, 'C.UTF-8')", "locale.setlocale(locale.LC_TIME),"),
}


def run(script):
    ended = subprocess.run([sys.executable, "-B", "-c", script], capture_output=True, text=True, timeout=2 * PATIENCE)
    assert ended.returncode == 0, ended.stderr
    return ended.stdout.splitlines()


@pytest.mark.parametrize("library", CASES)
def test_a_call_has_the_settings_that_the_script_has_changed(library):
    pytest.importorskip(library)
    imports, change, result = CASES[library]
    unchanged, same, here, there = run(f"""
{imports}
import mutirao
from mutirao._code import _settings
def work(): return list(map(repr, ({result})))
print([module for module, _ in _settings.changed() if module.startswith({library!r})])
before = work()
{change}
print([part for part, earlier in zip(work(), before) if part == earlier])
print(work())
with mutirao.Executor() as pool:
    print(pool.submit(work).result())
""")
    assert (unchanged, same, there) == ("[]", "[]", here)


def test_a_setting_that_cannot_be_sent_fails_only_the_calls_that_import_its_library():
    pytest.importorskip("pandas")
    printed = run("""
import mutirao, pandas, threading
lock = threading.Lock()
pandas.options.display.float_format = lambda x: str(lock)
with mutirao.Executor(1) as pool:
    for work in [lambda: pandas.__name__] * 2 + [lambda: 5]:
        call = pool.submit(work)
        print(call.exception() or call.result())
""")
    assert all("setting of pandas" in line and "initializer=" in line for line in printed[:2]) and printed[2] == "5"


def test_a_locale_that_the_worker_lacks_fails_every_call():
    printed = run("""
import locale, mutirao
locale.setlocale = lambda category: "xx_XX" if category == locale.LC_TIME else "C"
with mutirao.Executor(1) as pool:
    for _ in range(2):
        print(pool.submit(abs, 1).exception())
""")
    assert len(printed) == 2 and all("unsupported locale" in line and "initializer=" in line for line in printed)
