"""The S3 gateway: HTTP, signatures, access keys, and what each operation does with files.

A request passes `http_server.py` (bytes to a Request), `gateway.py` (who asks, and may he), and one operation, which
works on files as the key's user. What comes from the net is parsed by pure modules.
"""
