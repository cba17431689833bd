"""`shoal ui`: the web page of a cluster, and the server that collects its numbers.

`watch.py` polls the cluster once for all browsers, `browsing.py` asks for more on demand, and both spend from the
allowances of `budget.py`. `site.py` answers HTTP. `static/` is served as it is; `static/uplot` is the unchanged
distribution of the npm package uplot 1.6.32.
"""
