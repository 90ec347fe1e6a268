<?php
// Prints the result of each call of phpredis, as JSON. Like PHP-FPM, it reuses its connection.
function attempt($call) {
    $redis = new Redis();
    $redis->pconnect("127.0.0.1", (int) $GLOBALS["argv"][1]);
    try {
        return $call($redis);
    } catch (RedisException $error) {
        return strtok($error->getMessage(), " ");
    }
}

function scan_all($redis) {
    for ($keys = [], $cursor = null; $cursor !== 0;) {
        array_push($keys, ...$redis->scan($cursor));
    }
    return $keys;
}

echo json_encode(array_map("attempt", [
    "pipeline" => fn($redis) => $redis->pipeline()->set("n", 1)->incr("n")->mget(["n", "k"])->exec(),
    "scan" => "scan_all",
    "multi" => fn($redis) => $redis->multi()->incr("m")->expire("m", 1000)->exec(),
    "putMany" => fn($redis) => $redis->multi()->setex("a", 1000, 1)->setex("b", 1000, 2)->exec(),
    "invalid" => fn($redis) => $redis->multi()->setex("k", 1000, 1)->setex("b", 0, 2)->exec(),
    "unknown" => fn($redis) => $redis->append("k", 1),
    "oversized" => fn($redis) => $redis->set("k", str_repeat("x", 5 << 20)),
    "nx" => fn($redis) => $redis->set("k", 1, ["nx", "ex" => 10]),
    "eval" => fn($redis) => $redis->eval("return 1"),
    "hash" => fn($redis) => $redis->hSet("k", "field", 1),
    "afterwards" => fn($redis) => $redis->mget(["n", "k"]),
    "transfer" => fn($redis) => $redis->multi()->decr("n")->incr("k")->exec(),
]));
