"""Cross-validates a support vector machine on handwritten digits: python fit.py C GAMMA

Prints one line of JSON with both parameters, and the mean and standard deviation of the folds' errors in percent.
"""

import json
import sys

from sklearn.datasets import load_digits
from sklearn.model_selection import StratifiedKFold, cross_val_score
from sklearn.svm import SVC

c, gamma = map(float, sys.argv[1:])
images, digits = load_digits(return_X_y=True)
# With a fixed seed, all jobs use the same folds, wherever they run.
folds = StratifiedKFold(n_splits=5, shuffle=True, random_state=0)
# Pixels range from 0 to 16.
errors = 100 * (1 - cross_val_score(SVC(C=c, gamma=gamma), images / 16, digits, cv=folds))
print(json.dumps({"C": c, "gamma": gamma, "error": errors.mean(), "deviation": errors.std(ddof=1)}))
