"""The sample solutions. The handout omits this package.

samples.py     the sample of one task or exercise, for the guide to show
reasons.py     why each sample is written that way
steps.py       the program after each task of the Raft stages
obvious.py     the obvious version of each rule that students discover
exercises.py   for the exercises of the chapters
"""
