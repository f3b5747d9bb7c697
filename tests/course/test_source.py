"""The checker reads a program from several threads at once."""

import gc
import time
from concurrent.futures import ThreadPoolExecutor

from course.checker.source import Source


def test_threads_can_parse_a_program_at_the_same_time(tmp_path):
    program = tmp_path / "node.py"
    program.write_text("class Node:\n    def run(self):\n" + "        print([1, 2, 3])\n" * 200)

    def methods(stack_depth):
        return methods(stack_depth - 1) if stack_depth else list(Source(str(program)).methods)

    def switch_threads(phase, info):  # a finalizer can do this in the middle of `ast.parse`
        time.sleep(0.001)

    thresholds = gc.get_threshold()
    gc.set_threshold(200)
    gc.callbacks.append(switch_threads)
    try:
        with ThreadPoolExecutor(4) as pool:
            assert list(pool.map(methods, range(4))) == [["run"]] * 4
    finally:
        gc.callbacks.remove(switch_threads)
        gc.set_threshold(*thresholds)
