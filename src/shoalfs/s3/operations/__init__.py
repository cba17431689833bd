"""What the operations of S3 do with files.

`table.py` has them all. An object is a file; its key is the file's path below the bucket's directory. S3 metadata that
has no equivalent in an inode is stored in an extended attribute (`record.py`).
"""
