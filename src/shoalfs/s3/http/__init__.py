"""HTTP/1.1 on trio: parsing requests, moving bodies, connections and their limits."""
