"""A web application that runs the statements in $AT_LOAD, and answers each request with the value of its expression."""

import json
import os

import ddb

db = ddb.connect(exactly_once=True, timeout_s=60)


def attempt(expression):
    try:
        return eval(expression)
    except ddb.BadRequest as error:
        return str(error)


def work():
    """Use all that ends its threads by itself, and return how often that has been done."""
    for _ in range(5):  # a series of locks postpones its threads
        with db.lock("lock", 600), db.session():
            db.put("key", '"\\😀')
    db.queue("queue").put(10**30)
    with db.lease(600), db.queue("queue").take(ttl_s=600) as task:
        assert (task.value, db["key"]) == (10**30, '"\\😀')
    db.once("job", list, every_s=3600)
    return db.incr("works").value


def application(request, start_response):
    answer = attempt(request["wsgi.input"].read())
    start_response("200 OK", [])
    return [json.dumps(answer).encode()]


exec(os.environ["AT_LOAD"])
