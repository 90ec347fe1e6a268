# Prints the result of each call of the Rails cache, as JSON.
cache = Rails.cache
calls = {
  clear: -> { cache.clear && cache.read("a") },
  write: -> { cache.write("a", { x: 1 }, expires_in: 1000) && cache.read("a") },
  compressed: -> { cache.write("large", "x" * 100_000) && cache.read("large").size },
  fetch: -> { 2.times.map { |number| cache.fetch("b", race_condition_ttl: 5) { number } } },
  exist: -> { [cache.exist?("a"), cache.exist?("missing")] },
  write_multi: -> { cache.write_multi({ "c" => 1, "d" => 2 }) && cache.read_multi("c", "d", "z") },
  fetch_multi: -> { cache.fetch_multi("d", "e", expires_in: 1000) { 3 } && cache.read("e") },
  increment: -> { [cache.increment("n", 5, expires_in: 1000), cache.decrement("n")] },
  raw: -> { cache.read("n", raw: true) },
  expiry: -> { cache.redis.with { |redis| redis.ttl("n") }.positive? },
  delete: -> { cache.delete("a") && cache.exist?("a") },
  delete_multi: -> { cache.delete_multi(%w[b c missing]) },
  delete_matched: -> { cache.delete_matched("[de]").then { cache.read_multi("d", "e") } },
  unless_exist: -> { cache.write("new", 1, unless_exist: true) },
}
results = calls.transform_values do |call|
  call.call
rescue Redis::CommandError => error
  error.message.split.first
end
puts results.to_json
