"""Turns samples into a Markdown table."""

from statistics import median

from .job import Job, Sample


def number(value: float) -> str:
    return f"{value:,.0f}" if value >= 100 else f"{value:.3g}"


def cell(values: list[float], runs: int) -> str:
    if not values:
        return "-"
    text = f"{number(median(values))} ({number(min(values))} to {number(max(values))})"
    return text if len(values) == runs else f"{text}, {len(values)} runs"


def report(samples: list[Sample], job: Job) -> str:
    """One row per metric, with each VMM's ratio to the first QEMU."""
    metrics: dict[str, dict[str, list[float]]] = {}
    for sample in samples:
        metrics.setdefault(sample.metric, {}).setdefault(sample.vmm, []).append(sample.value)
    names = [name for name in job.vmms if any(name in values for values in metrics.values())]
    qemu = next((name for name in names if job.vmms[name][0] == "qemu"), None)
    others = [name for name in names if qemu and name != qemu]
    rows = [["", *names, *(f"{name} / {qemu}" for name in others)]]
    rows.append(["---"] * len(rows[0]))
    for metric, values in metrics.items():
        row = [metric, *(cell(values.get(name, []), job.runs) for name in names)]
        base = median(values[qemu]) if qemu in values else 0
        for name in others:
            row.append(f"{median(values[name]) / base:.2f}" if base and name in values else "-")
        rows.append(row)
    return "".join(f"| {' | '.join(row)} |\n" for row in rows)
