"""The settings of Python and of libraries that change results, and how their public interfaces read and write them.

A setting is an expression in a module. Its text is part of a call's identity, so a change of it makes stored calls run
again. The defaults are those of the latest versions. Where an older one has another, that is sent although the program
has not changed it. The number of threads and other facts about the machine do not belong here.
"""

from __future__ import annotations

import functools
import re
import warnings
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from typing import Any, NamedTuple

# Reading Matplotlib's backend would choose one, and the next two concern the caller's screen. scikit-learn itself sets
# the last during each fit.
_IGNORED = {"backend", "backend_fallback", "interactive", "skip_parameter_validation"}


class Setting(NamedTuple):
    default: object
    # A statement that sets it to `value`. By default, that is an assignment to the expression.
    setter: str = ""


def _assigned(owner: str, **defaults: object) -> dict[str, Setting]:
    return {f"{owner}.{name}": Setting(default) for name, default in defaults.items()}


def _named(getter: str, setter: str, **defaults: object) -> dict[str, Setting]:
    """Both texts have `{}` for the name."""
    return {getter.format(name): Setting(default, setter.format(name)) for name, default in defaults.items()}


def _differences(values: Mapping[str, Any], defaults: Mapping[str, Any]) -> dict[str, Any]:
    return {name: values[name] for name in sorted(set(defaults) - _IGNORED) if values[name] != defaults[name]}


@functools.cache
def _in_new_thread(get_config: Callable[[], Mapping[str, Any]]) -> Mapping[str, Any]:
    """Each thread begins with scikit-learn's defaults."""
    with ThreadPoolExecutor(1) as thread:
        return thread.submit(get_config).result()


def _changed_in_pandas(describe_option: Callable[..., str], get_option: Callable[[str], object]) -> dict[str, object]:
    """Only the descriptions show the defaults."""
    pattern = r"(?ms)^([\w.]+) .*?^    \[default: (.*?)\] \[currently: (.*?)\]$"
    names = [name for name, default, now in re.findall(pattern, describe_option(_print_desc=False)) if default != now]
    if not names:
        return {}
    with warnings.catch_warnings():
        # The program was told when it set a deprecated option.
        warnings.simplefilter("ignore")
        return {name: get_option(name) for name in names}


def _changed_in_astropy(conf: Any) -> dict[str, object]:
    defaults = {name: item.defaultvalue for name, item in conf.items()}
    return _differences({name: item() for name, item in conf.items()}, defaults)


# The functions that the expressions use.
HELPERS = {it.__name__: it for it in (_differences, _in_new_thread, _changed_in_pandas, _changed_in_astropy)}

_TRAPS = {"InvalidOperation": True, "DivisionByZero": True, "Overflow": True}
_TRAPS |= dict.fromkeys(("Inexact", "Rounded", "Underflow", "FloatOperation", "Clamped", "Subnormal"), False)

_NUMPY_ERRORS = {"divide": "warn", "over": "warn", "under": "ignore", "invalid": "warn"}

_ASTROPY_CONF = {"_changed_in_astropy(conf)": Setting({}, "for name in value: setattr(conf, name, value[name])")}

# The backends that write other files than Agg does. The rest only differ on a screen.
_FILE_BACKEND = "{get_backend(auto_select=False)} & {'cairo', 'pdf', 'pgf', 'ps', 'svg'}"

TABLE: dict[str, dict[str, Setting]] = {
    "sys": {
        "getrecursionlimit()": Setting(1000, "setrecursionlimit(value)"),
        "get_int_max_str_digits()": Setting(4300, "set_int_max_str_digits(value)"),
    },
    "decimal": {
        **_assigned("getcontext()", prec=28, rounding="ROUND_HALF_EVEN", clamp=0, capitals=1),
        **_assigned("getcontext()", Emin=-999999, Emax=999999),
        **_named("getcontext().traps[{}]", "", **_TRAPS),
    },
    "locale": _named(
        "setlocale(LC_{})", "setlocale(LC_{}, value)", COLLATE="C", MONETARY="C", NUMERIC="C", TIME="C"
    ),
    "numpy": {
        "geterr()": Setting(_NUMPY_ERRORS, "seterr(**value)"),
        "geterrcall()": Setting(None, "seterrcall(value)"),
        **_named(
            "get_printoptions()[{!r}]",
            "set_printoptions({}=value)",
            precision=8,
            suppress=False,
            threshold=1000,
            linewidth=75,
            legacy=False,
        ),
    },
    "scipy.special": {
        "{name: how for name, how in geterr().items() if how != 'ignore' and name != 'memory'}": Setting(
            {}, "seterr(**value)"
        ),
    },
    "mpmath": {**_assigned("mp", prec=53, pretty=False, trap_complex=False), **_assigned("iv", prec=53)},
    "matplotlib": {
        "_differences(rcParams, rcParamsDefault)": Setting({}, "rcParams.update(value)"),
        _FILE_BACKEND: Setting(set(), "use(*value)"),
    },
    "pandas": {
        "_changed_in_pandas(describe_option, get_option)": Setting({}, "for it in value.items(): set_option(*it)")
    },
    "sklearn": {"_differences(get_config(), _in_new_thread(get_config))": Setting({}, "set_config(**value)")},
    "xarray": _named(
        "get_options()[{!r}]",
        "set_options({}=value)",
        arithmetic_broadcast=True,
        arithmetic_compat="minimal",
        arithmetic_join="inner",
        chunk_manager="dask",
        cmap_divergent="RdBu_r",
        cmap_sequential="viridis",
        display_max_rows=12,
        display_width=80,
        keep_attrs="default",
        netcdf_engine_order=("netcdf4", "h5netcdf", "scipy"),
        use_bottleneck=False,
        use_flox=True,
        use_new_combine_kwarg_defaults=False,
        use_numbagg=True,
        use_opt_einsum=True,
    ),
    "astropy": {
        **_named("{}_constants.get()", "{}_constants.set(value)", physical="codata2022", astronomical="iau2015"),
        **_ASTROPY_CONF,
    },
    "astropy.cosmology": {
        "default_cosmology.get().name != 'Planck18' and default_cosmology.get()": Setting(
            False, "default_cosmology.set(value)"
        ),
    },
    "astropy.coordinates": {
        "solar_system_ephemeris.get()": Setting("builtin", "solar_system_ephemeris.set(value)"),
        "_differences(galactocentric_frame_defaults.get(), galactocentric_frame_defaults.get_from_registry('latest')"
        "['parameters']) and galactocentric_frame_defaults.get()": Setting(
            {}, "galactocentric_frame_defaults.set(Galactocentric(**value))"
        ),
    },
    "astropy.units": {
        # Importing the cosmology adds the one for redshifts.
        "[it for it in get_current_unit_registry().equivalencies if str(it[0]) != 'redshift']": Setting(
            [], "add_enabled_equivalencies(value)"
        ),
    },
    **dict.fromkeys(("astropy.io.fits", "astropy.table", "astropy.time", "astropy.utils.iers"), _ASTROPY_CONF),
    "torch": {
        "str(get_default_dtype())": Setting("torch.float32", "set_default_dtype(eval(value.partition('.')[2]))"),
        "str(get_default_device())": Setting("cpu", "set_default_device(value)"),
        "is_grad_enabled()": Setting(True, "set_grad_enabled(value)"),
        "get_deterministic_debug_mode()": Setting(0, "set_deterministic_debug_mode(value)"),
        "get_float32_matmul_precision()": Setting("highest", "set_float32_matmul_precision(value)"),
        **_assigned("backends.cudnn", enabled=True, deterministic=False, benchmark=False, allow_tf32=True),
    },
    "jax": _named(
        "config.values['jax_{}']",
        "config.update('jax_{}', value)",
        debug_infs=False,
        debug_nans=False,
        default_matmul_precision=None,
        default_prng_impl="threefry2x32",
        disable_jit=False,
        enable_x64=False,
        numpy_dtype_promotion="standard",
        numpy_rank_promotion="allow",
        platforms=None,
        threefry_partitionable=True,
    ),
    # Its other settings are environment variables.
    "polars": _named(
        "Config.state()['set_{}']",
        "Config.set_{}(value)",
        fmt_float="mixed",
        float_precision=None,
        decimal_separator=".",
        thousands_separator="",
        trim_decimal_zeros=False,
    ),
}
