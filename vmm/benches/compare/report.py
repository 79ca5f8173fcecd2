"""Turns samples into a Markdown table."""

from math import sqrt
from statistics import median

from .job import Job, Sample

# Fewer runs have no meaningful range.
VERDICT_RUNS_MIN = 3
# Ranges only widen with more runs, so from this number on their ranks decide.
RANKED_RUNS_MIN = 10


def number(value: float) -> str:
    return f"{value:,.0f}" if value >= 100 else f"{value:.3g}"


def cell(values: list[float], runs: int) -> str:
    if not values:
        return "-"
    text = f"{number(median(values))} ({number(min(values))} to {number(max(values))})"
    return text if len(values) == runs else f"{text}, {len(values)} runs"


def rank_score(values: list[float], base: list[float]) -> float:
    """The z-score of the Mann-Whitney U test, positive for larger values. Ties understate it."""
    excess = sum((value > other) - (value < other) for value in values for other in base) / 2
    return excess / sqrt(len(values) * len(base) * (len(values) + len(base) + 1) / 12)


def comparison(metric: str, values: list[float], base: list[float]) -> str:
    """The ratio of the medians, and whether the difference exceeds the noise."""
    if not values or not base:
        return "-"
    # A migration's title can name a rate, so only what follows it decides.
    more_is_better = "/s" in metric.rpartition(": ")[2]
    if min(len(values), len(base)) < VERDICT_RUNS_MIN:
        verdict = "too few runs"
    elif min(len(values), len(base)) >= RANKED_RUNS_MIN:
        score = rank_score(values, base)
        side = "ahead" if (score > 0) == more_is_better else "behind"
        verdict = side if abs(score) > 1.96 else "within the noise"
    elif min(values) <= max(base) and min(base) <= max(values):
        verdict = "ranges overlap"
    else:
        verdict = "ahead" if (min(values) > max(base)) == more_is_better else "behind"
    return f"{median(values) / median(base):.2f}, {verdict}" if median(base) else verdict


def report(samples: list[Sample], job: Job) -> str:
    """One row per metric. Each VMM is compared with the first QEMU that encrypts as it does."""
    metrics: dict[str, dict[str, list[float]]] = {}
    for sample in samples:
        metrics.setdefault(sample.metric, {}).setdefault(sample.vmm, []).append(sample.value)
    names = [name for name in job.vmms if any(name in values for values in metrics.values())]
    pairs = []
    for name in names:
        kind = "qemu-tls" if job.encrypts(name) else "qemu"
        base = next((other for other in names if job.vmms[other][0] == kind), name)
        if base != name:
            pairs.append((name, base))
    rows = [["", *names, *(f"{name} / {base}" for name, base in pairs)]]
    rows.append(["---"] * len(rows[0]))
    for metric, values in metrics.items():
        row = [metric, *(cell(values.get(name, []), job.runs) for name in names)]
        for name, base in pairs:
            row.append(comparison(metric, values.get(name, []), values.get(base, [])))
        rows.append(row)
    return "".join(f"| {' | '.join(row)} |\n" for row in rows)
