"""One thread waits for another, so this should always print "reply: Oslo". See docs/course/threads.md."""

import threading

lock = threading.Lock()  # guards `reply`
changed = threading.Condition(lock)
reply = None


def wait_for_reply():
    with lock:
        changed.wait()
        print("reply:", reply)


def deliver():
    global reply
    with lock:
        reply = "Oslo"
        changed.notify_all()


a = threading.Thread(name="A", target=wait_for_reply)
b = threading.Thread(name="B", target=deliver)
a.start()
b.start()
a.join()
b.join()
