"""The S3 gateway: HTTP, signatures, access keys, and what each operation does with files.

A request passes `http/` (parsing), `gateway.py` (authentication and authorization), and one operation, which works on
files as the key's user. Pure modules parse all input from the network.
"""
