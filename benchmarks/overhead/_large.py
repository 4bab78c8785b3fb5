"""The first responses of a large model on two new nodes with one thread each, and then a kill (`rigs/two_devices.py`)."""

from dataclasses import asdict
from statistics import median

from benchmarks.devices.real_size import file_of
from benchmarks.rigs import two_devices
from benchmarks.rigs.versions import in_turns


def measure(row, versions, model_name, rounds, kill_after_s):
    file = file_of(model_name)
    results = {version: [] for version in versions}
    for number in range(rounds):
        for version in in_turns(versions, number):
            model = version.pulled(file)
            result = two_devices.measure(
                model.path.parent, model.name, version.code, questions_s=kill_after_s, flags=("--threads", "1")
            )
            results[version].append(asdict(result))
            row(version=version.name, round=number, **asdict(result))
    for version, found in results.items():
        medians = {
            figure: median(each[figure] for each in found) for figure in ("first_speed", "early_speed", "stall_s")
        }
        row(version=version.name, rounds=rounds, **medians)
