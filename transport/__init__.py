"""Communication between the processes of the system: messages, connections, and the carriers that move bytes.

Of the other packages of shoalfs it imports only ``base``.
"""
