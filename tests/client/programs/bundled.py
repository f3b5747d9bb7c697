"""A program to build with Nuitka or cx_Freeze. Its argument is a node's address.

It imports nothing that ddb needs, so the bundler must find all of that in ddb's own code.
"""

import sys

import ddb


class Total:
    def __init__(self):
        self.sum = 0

    @ddb.command
    def add(self, amount):
        self.sum += amount
        return self.sum


with ddb.connect(sys.argv[1], timeout_s=60) as db:
    db.delete_prefix("", all_keys=True)
    with db.lock("l"), db.barrier("b"), db.pipeline() as pipe:
        pipe.put("city", '"🎉\\')
    with db.view("city") as view:
        assert view["city"] == db.transact(lambda tx: tx.get("city")) == '"🎉\\'
    assert db.once("job", lambda: db.queue("q").put(10**30), every_s=3600)
    assert db.replicated("total", Total).call(Total.add, db.queue("q").get()) == 10**30
    assert ddb.client.next_page and ddb.errors.NoLeader and ddb.aio.connect(sys.argv[1]).lock("l")
print("done")
