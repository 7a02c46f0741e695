"""The pytest plugin, which provides servers and clusters as fixtures.

pytest loads `plugin.py`. Use `factories.py` to create fixtures for clusters of other sizes:

    from clustrio import factories

    big_proc = factories.redis_cluster_proc(primaries=6, replicas=0)
    big = factories.redis_cluster("big_proc")
"""
