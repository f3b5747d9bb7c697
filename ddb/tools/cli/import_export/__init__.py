"""The commands that copy many keys: `ddb export`, `ddb import` and `ddb mirror`.

Begin with export_data.py, whose format import_data.py reads back. import_source.py and import_formats/ turn other files
into that format. mirror.py keeps a copy in another cluster up to date.
"""
