"""Two nodes pay each other, so this should always print "coins: 8 12". See docs/course/threads.md."""

import threading


class Node:
    def __init__(self, name):
        self.name = name
        self.lock = threading.Lock()  # guards `coins`
        self.coins = 10

    def pay(self, other, amount):
        with self.lock:
            self.coins -= amount
            other.receive(amount)

    def receive(self, amount):
        with self.lock:
            self.coins += amount


n1, n2 = Node("n1"), Node("n2")
a = threading.Thread(name="A", target=n1.pay, args=(n2, 3))
b = threading.Thread(name="B", target=n2.pay, args=(n1, 1))
a.start()
b.start()
a.join()
b.join()
print("coins:", n1.coins, n2.coins)
