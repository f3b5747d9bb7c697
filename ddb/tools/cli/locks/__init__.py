"""The commands that hold a lock or a lease while a program runs.

locks.py has `lock`, `elect` and `lease`, and once.py has `once`. job.py runs their program. holders.py is `ddb locks`.
"""
