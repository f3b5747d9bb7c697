"""The sample solutions. The handout omits this package.

exercises.py   for the exercises of the chapters
"""
