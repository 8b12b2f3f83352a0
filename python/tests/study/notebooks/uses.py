"""Small uses of real libraries. `python uses.py BACKEND GROUP...` prints a line of JSON with the result of each.

The calls of the group `plain` return plain data, and those of `objects` do not. A use with a parameter gets an
executor. The others go through joblib.
"""

import collections
import dataclasses
import enum
import functools
import json
import sys
from concurrent.futures import as_completed

import dask
import dask.array
import dask.bag
import joblib
import models
import mutirao
import numpy as np
import optuna
import pandas as pd
import xarray as xr
from joblib.externals import loky
from scipy import integrate, interpolate, optimize, signal, sparse, spatial, stats
from sklearn import (
    calibration,
    cluster,
    compose,
    datasets,
    ensemble,
    feature_selection,
    inspection,
    metrics,
    model_selection,
    multiclass,
    multioutput,
    pipeline,
    preprocessing,
)
from sklearn.linear_model import Ridge
from sklearn.naive_bayes import GaussianNB
from sklearn.neighbors import KNeighborsClassifier
from sklearn.svm import SVC

X, Y = datasets.load_iris(return_X_y=True)
# It is large enough to travel as a file.
NOISE = np.random.default_rng(0).normal(size=(4, 60, 50))
TABLE = pd.DataFrame(X, columns=list("abcd")).assign(kind=[f"kind {label}" for label in Y])
CUBE = xr.DataArray(NOISE, {"time": pd.date_range("2020-01-30", periods=4)}, ("time", "x", "y"), "heat")

GROUPS = {"plain": [], "objects": []}
plain = GROUPS["plain"].append
objects = GROUPS["objects"].append


def forest():
    # Threads add up the trees in any order, so with more than two the last digit would vary with loky too.
    return ensemble.RandomForestClassifier(2, random_state=0)


def parallel(function, items, **options):
    return joblib.Parallel(**options)(map(joblib.delayed(function), items))


def study_of(trials):
    study = optuna.create_study(sampler=optuna.samplers.RandomSampler(0))
    return study, [study.ask({"rate": optuna.distributions.FloatDistribution(0, 1)}) for _ in range(trials)]


@plain
def grid_search_of_neighbours():
    search = model_selection.GridSearchCV(KNeighborsClassifier(algorithm="brute"), {"n_neighbors": [1, 9]}, cv=2)
    return search.fit(X, Y).cv_results_["mean_test_score"]


@plain
def random_search_with_an_own_transformer():
    model = pipeline.make_pipeline(models.Clip(), SVC())
    search = model_selection.RandomizedSearchCV(model, {"clip__quantile": stats.uniform()}, n_iter=2, random_state=0)
    return search.fit(X, Y).cv_results_["mean_test_score"]


@plain
def scores_by_a_lambda():
    scorer = metrics.make_scorer(lambda true, predicted: abs(true - predicted).mean())
    return model_selection.cross_val_score(forest(), X, Y, scoring=scorer, cv=2)


@plain
def predictions_from_a_sparse_matrix():
    return model_selection.cross_val_predict(SVC(), sparse.csr_array(X), Y, cv=3)


@plain
def learning_curve():
    return model_selection.learning_curve(Ridge(), X, Y, cv=2, train_sizes=[0.8, 1])


@plain
def validation_curve_of_k_means():
    model = cluster.KMeans(random_state=0)
    return model_selection.validation_curve(model, X, Y, param_name="n_clusters", param_range=[2, 3], cv=2)


@plain
def permutation_test():
    return model_selection.permutation_test_score(GaussianNB(), X, Y, cv=2, n_permutations=3)


@plain
def permutation_importance():
    return inspection.permutation_importance(Ridge().fit(X, Y), X, Y, random_state=0).importances


@plain
def selection_of_features():
    return feature_selection.SequentialFeatureSelector(GaussianNB(), cv=2).fit(X, Y).support_


@plain
def mean_shift():
    return cluster.MeanShift(bandwidth=1, seeds=X[::40]).fit(X).cluster_centers_


@objects
def grid_search_of_a_forest():
    return model_selection.GridSearchCV(forest(), {"max_depth": [1, 3]}, cv=2).fit(X, Y).predict_proba(X)


@objects
def bagging():
    return ensemble.BaggingClassifier(n_estimators=4, random_state=0).fit(X, Y).predict_proba(X)


@objects
def stacking():
    return ensemble.StackingClassifier([("bayes", GaussianNB()), ("svm", SVC())], cv=2).fit(X, Y).predict(X)


@objects
def one_against_the_rest():
    return multiclass.OneVsRestClassifier(SVC()).fit(X, Y).decision_function(X)


@objects
def several_outputs():
    return multioutput.MultiOutputRegressor(Ridge()).fit(X[:, :2], X[:, 2:]).predict(X[:, :2])


@objects
def calibrated_classifier():
    return calibration.CalibratedClassifierCV(GaussianNB(), cv=2).fit(X, Y).predict_proba(X)


@objects
def columns_of_a_table():
    steps = (models.Clip(), ["a", "b"]), (preprocessing.OneHotEncoder(), ["kind"])
    return compose.make_column_transformer(*steps).fit_transform(TABLE)


@objects
def fitted_models_of_a_validation():
    fitted = model_selection.cross_validate(Ridge(), X, Y, cv=2, return_estimator=True)
    return [model.coef_ for model in fitted["estimator"]]


@plain
def differential_evolution(pool):
    options = {"maxiter": 2, "popsize": 3, "updating": "deferred", "rng": 0}
    return optimize.differential_evolution(models.bowl, [(0, 1)] * 2, workers=pool.map, polish=False, **options).x


@plain
def brute_force(pool):
    return optimize.brute(models.bowl, [(0, 1)] * 2, Ns=3, workers=pool.map, full_output=True)[3]


@plain
def least_squares(pool):
    return optimize.least_squares(models.residuals, [2.0, 2.0], workers=pool.map).x


@plain
def integral_of_a_vector(pool):
    return integrate.quad_vec(lambda x: x ** np.arange(3), 0, 2, workers=pool.map)


@plain
def spectra(pool):
    return list(pool.map(functools.partial(signal.welch, nperseg=8), NOISE.reshape(4, -1), chunksize=2))


@plain
def queries_of_one_tree(pool):
    return list(pool.map(spatial.KDTree(NOISE.reshape(-1, 4)).query, X[:4]))


@plain
def samples_from_generators():
    return parallel(functools.partial(stats.gamma(2).rvs, 3), np.random.default_rng(0).spawn(3))


@objects
def minima_from_several_starts(pool):
    calls = [pool.submit(optimize.minimize, models.bowl, start) for start in X[:3]]
    return sorted(call.result().x.tolist() for call in as_completed(calls))


@objects
def splines(pool):
    return [spline(1.5) for spline in pool.map(interpolate.CubicSpline, [range(4)] * 3, X)]


@objects
def sparse_products():
    return sum(parallel(lambda block: block.T @ block, map(sparse.csr_array, np.split(X, 3)))).toarray()


@plain
def summaries_of_groups():
    return list(parallel(lambda group: group[1].describe().to_dict(), TABLE.groupby("kind"), return_as="generator"))


@plain
def queries_of_a_table(pool):
    return list(pool.map(lambda limit: len(TABLE.query("a > @limit")), [5, 6, 7]))


@plain
def error_of_pandas(pool):
    try:
        return pool.submit(pd.merge, TABLE, TABLE, on="kind", validate="one_to_one").result()
    except pd.errors.MergeError:
        return "caught"


@objects
def rolling_means_of_groups():
    return pd.concat(parallel(lambda group: group[1][["a", "b"]].rolling(3).mean(), TABLE.groupby("kind")))


@objects
def categories_and_time_zones(pool):
    table = TABLE.astype({"kind": "category"}).set_index(pd.date_range("2020-03-28", periods=150, freq="h", tz="UTC"))
    return list(pool.map(table.tz_convert, ["+03:00", "-09:30"]))


@plain
def means_of_days(pool):
    return list(pool.map(lambda day: day.mean("x").values, CUBE))


@plain
def chunked_cube(pool):
    return CUBE.chunk(time=1).sum(["x", "y"]).compute(scheduler=pool)


@plain
def own_function_over_a_cube(pool):
    options = {"input_core_dims": [["x", "y"]], "vectorize": True, "dask": "parallelized", "output_dtypes": [float]}
    return xr.apply_ufunc(models.bowl, CUBE.chunk(time=2), **options).compute(scheduler=pool)


@objects
def anomalies_of_months():
    return xr.concat(parallel(lambda month: (month[1] - month[1].mean()).max("x"), CUBE.groupby("time.month")), "time")


@objects
def blocks_of_a_dataset(pool):
    return xr.map_blocks(lambda block: block.sum("x"), CUBE.to_dataset().chunk(time=2)).compute(scheduler=pool)


@plain
def delayed_graph(pool):
    return dask.delayed(sum)([dask.delayed(models.bowl)(row) for row in X[:4]]).compute(scheduler=pool)


@plain
def product_of_blocks(pool):
    blocks = dask.array.from_array(X, chunks=(50, 4))
    return (blocks.T @ blocks).compute(scheduler=pool)


@objects
def singular_values(pool):
    # Some tasks return named tuples.
    return dask.array.linalg.svd(dask.array.from_array(X, chunks=(50, 4)))[1].compute(scheduler=pool)


@plain
def bag_with_a_pool(pool):
    with dask.config.set(pool=pool):
        return sorted(dask.bag.from_sequence(Y.tolist(), npartitions=3).map(models.bowl).frequencies().compute())


@objects
def delayed_models_with_a_pool(pool):
    fits = [dask.delayed(models.Clip(quantile).fit)(X) for quantile in (0.2, 0.8)]
    return [model.limit_ for model in dask.compute(*fits, scheduler="processes", pool=pool)]


@plain
def trials_that_may_fail(pool):
    study, trials = study_of(6)
    for trial, call in [(trial, pool.submit(models.checked, **trial.params)) for trial in trials]:
        try:
            study.tell(trial, call.result())
        except models.Diverged:
            study.tell(trial, state=optuna.trial.TrialState.FAIL)
    return [trial.value for trial in study.trials]


@plain
def trials_as_arguments():
    return parallel(lambda trial: models.bowl(trial.suggest_float("rate", 0, 1)), study_of(3)[1])


@objects
def whole_studies():
    def search(seed):
        study = optuna.create_study(sampler=optuna.samplers.TPESampler(seed=seed, n_startup_trials=2))
        study.optimize(lambda trial: models.bowl(trial.suggest_float("rate", 0, 1)), n_trials=4)
        return study

    return [study.best_params for study in parallel(search, range(2))]


Kind = enum.Enum("Kind", "SMALL LARGE")
Range = collections.namedtuple("Range", "low high")


@dataclasses.dataclass(frozen=True)
class Summary:
    kind: Kind
    range: Range


class Empty(ValueError):
    pass


def summarize(column):
    if not len(column):
        raise Empty("no rows")
    return Summary(Kind.LARGE if column.mean() > 3.5 else Kind.SMALL, Range(column.min(), column.max()))


@objects
def results_of_the_scripts_classes(pool):
    found = [*pool.map(summarize, X.T), *parallel(summarize, X.T)]
    # Dataclasses and enums are equal only if their classes are the same objects.
    assert found == list(map(summarize, X.T)) * 2 and all(type(it.range) is Range for it in found)
    return repr(found)


@plain
def error_of_the_scripts_class(pool):
    try:
        return pool.submit(summarize, []).result()
    except Empty as error:
        # From a neighbour it is a `RemoteError`, whose message also names the class.
        return getattr(error, "text", str(error))


def described(value):
    """The type and the content of a value that JSON does not know."""
    if isinstance(value, pd.DataFrame):
        return str(value.dtypes), value.to_csv()
    if isinstance(value, (xr.DataArray, xr.Dataset)):
        return repr(value.to_dict())
    return str(value.dtype), value.tolist()


def main(backend, *groups):
    is_loky = backend == "loky"
    options = {} if is_loky else {"batch": "uses"}
    pool = loky.ProcessPoolExecutor(2) if is_loky else mutirao.Executor(**options)
    with pool, joblib.parallel_config(backend, n_jobs=2, **options):
        for use in (use for group in groups for use in GROUPS[group]):
            result = use(pool) if use.__code__.co_argcount else use()
            print(json.dumps([use.__name__, json.dumps(result, default=described)]), flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
