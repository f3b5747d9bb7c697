"""Jobs for a simulator. Its worker imports this file, so it needs nothing from pytest."""

import time

from course.checker.threads import describe
from course.checker.virtual_machine import VirtualMachine
from course.simulation import clocks


def run_script(script, directory):
    """Do steps such as "start a, sleep 1, kill a". Return all output, and then the stuck threads."""
    output = []
    machine = VirtualMachine(lambda name, data: output.append(data.decode()))
    for step in script.split(","):
        match step.split():
            case "start", name:
                machine.start(name, [name], directory, None)
            case "kill", name:
                machine.processes[name].kill()
            case "jump", name, seconds:
                clocks.jump(machine.processes[name], float(seconds))
            case ["threads"]:
                return "\n".join([*output, *describe(machine.processes.values())])
            case "sleep", seconds:
                time.sleep(float(seconds))
    return "".join(output) + "\n".join(machine.suspects())
