"""The module of the user's own project, which no worker has installed."""

import numpy as np
from sklearn.base import BaseEstimator, TransformerMixin


class Clip(TransformerMixin, BaseEstimator):
    def __init__(self, quantile=0.9):
        self.quantile = quantile

    def fit(self, features, labels=None):
        self.limit_ = np.quantile(features, self.quantile, axis=0)
        return self

    def transform(self, features):
        return np.minimum(features, self.limit_)


class Diverged(ArithmeticError):
    pass


def bowl(point):
    return float(((np.asarray(point) - 0.3) ** 2).sum())


def residuals(point):
    return np.array([10 * (point[1] - point[0] ** 2), 1 - point[0]])


def checked(rate):
    if rate > 0.5:
        raise Diverged(f"{rate} is too high")
    return bowl([rate])
