"""Runs FD.io's MLRsearch against a device that the parent process simulates.

The arguments are the minimum and maximum load, in packets per second, and each goal as JSON. The script
requests a trial with a line `trial LOAD SECONDS`, and reads a line `SENT LOST`. At the end it prints a
line `found LOWER_BOUND` for each goal.
"""

import json
import sys

from MLRsearch import (
    AbstractMeasurer,
    Config,
    MeasurementResult,
    MultipleLossRatioSearch,
    SearchGoal,
)


class Device(AbstractMeasurer):
    def measure(self, intended_duration, intended_load):
        print("trial", intended_load, intended_duration, flush=True)
        sent, lost = map(int, sys.stdin.readline().split())
        return MeasurementResult(
            intended_duration, intended_load, offered_count=sent, loss_count=lost
        )


def seconds(duration):
    return duration["secs"] + duration["nanos"] / 1e9


def search_goal(text):
    goal = json.loads(text)
    return SearchGoal(
        loss_ratio=goal["loss_ratio"],
        exceed_ratio=goal["exceed_ratio"],
        relative_width=goal["width"],
        initial_trial_duration=seconds(goal["initial_trial"]),
        final_trial_duration=seconds(goal["final_trial"]),
        duration_sum=seconds(goal["duration_sum"]),
    )


min_load, max_load, *goals = sys.argv[1:]
config = Config(
    goals=[search_goal(goal) for goal in goals],
    min_load=float(min_load),
    max_load=float(max_load),
    warmup_duration=None,
)
for result in MultipleLossRatioSearch(config).search(Device()).values():
    print("found", float(result.relevant_lower_bound))
