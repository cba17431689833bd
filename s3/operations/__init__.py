"""What the operations of S3 do with files.

`table.py` has them all. An object is a file; its key is the file's path below the bucket's directory. What S3 knows of
an object and a file does not have, is in an extended attribute (`record.py`).
"""
