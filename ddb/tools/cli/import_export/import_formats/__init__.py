"""The formats that `ddb import` reads. recognition.py tells them apart, and each of the others reads some."""
