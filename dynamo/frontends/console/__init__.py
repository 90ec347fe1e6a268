"""The read-only web console, served by `dynamo console` and `dynamo demo --web`.

    app         routes, the access token and static files
    monitor     polls the ring on a background thread, once for all browsers
    snapshot    converts the results of `dynamo status` and `doctor` for the page
    history     per-node metrics of the last hour
    changes     the progress of ring changes
    timeline    events, derived from consecutive snapshots
    buckets     bucket properties and sizes
    keys        listings of keys and groups, and the key inspector
    static      the page: plain HTML, CSS and JavaScript modules; start with `main.js`

The console reuses the queries and checks of `dynamo.admin`, and never reads or writes through a
coordinator. It therefore triggers no read repair.
"""
