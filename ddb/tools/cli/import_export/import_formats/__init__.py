"""The file formats that `ddb import` reads. Begin with recognition.py, which detects the format and calls its
reader."""
