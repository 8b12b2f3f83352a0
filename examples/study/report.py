"""Writes report.md and errors.png from a file with the lines that fit.py has printed: python report.py RESULTS"""

import json
import sys
from pathlib import Path

from matplotlib.figure import Figure

TITLE = "Errors on handwritten digits"

# The results by C and gamma.
Grid = dict[float, dict[float, dict[str, float]]]


def table(grid: Grid) -> str:
    gammas = next(iter(grid.values()))
    rows = [["gamma", *(f"C = {c:g}" for c in grid)], ["--:"] * (len(grid) + 1)]
    for gamma in gammas:
        rows.append([f"{gamma:g}", *("{error:.2f} ± {deviation:.2f}".format_map(grid[c][gamma]) for c in grid)])
    return "\n".join(f"| {' | '.join(row)} |" for row in rows)


def plot(grid: Grid, path: str) -> None:
    figure = Figure(figsize=(6, 4), layout="constrained")
    axes = figure.subplots()
    for c, curve in grid.items():
        errors = [result["error"] for result in curve.values()]
        deviations = [result["deviation"] for result in curve.values()]
        axes.errorbar(list(curve), errors, deviations, marker="o", capsize=3, label=f"C = {c:g}")
    axes.set(title=TITLE, xlabel="gamma", ylabel="misclassified images (%)", xscale="log", ylim=(0, None))
    axes.legend()
    figure.savefig(path, dpi=150)


def main() -> None:
    results = [json.loads(line) for line in Path(sys.argv[1]).read_text().splitlines()]
    grid: Grid = {}
    for result in sorted(results, key=lambda result: (result["C"], result["gamma"])):
        grid.setdefault(result["C"], {})[result["gamma"]] = result
    best = min(results, key=lambda result: result["error"])
    plot(grid, "errors.png")
    paragraphs = [
        f"# {TITLE}",
        "Misclassified images in percent: the mean and standard deviation of the folds.",
        table(grid),
        "The lowest error is {error:.2f} %, with C = {C:g} and gamma = {gamma:g}.".format_map(best),
        "![The error against gamma, with a curve for each C](errors.png)",
        "Data: Optical Recognition of Handwritten Digits (E. Alpaydin, 1998), UCI Machine Learning Repository.",
    ]
    Path("report.md").write_text("\n\n".join(paragraphs) + "\n", encoding="utf-8")


if __name__ == "__main__":
    main()
