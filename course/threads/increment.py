"""Two threads each add 1, so this should always print "count: 2". See docs/course/threads.md."""

import threading

count = 0


def increment():
    global count
    seen = count
    count = seen + 1


a = threading.Thread(name="A", target=increment)
b = threading.Thread(name="B", target=increment)
a.start()
b.start()
a.join()
b.join()
print("count:", count)
