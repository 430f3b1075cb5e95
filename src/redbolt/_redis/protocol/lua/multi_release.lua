-- Release several plain locks: delete each key that holds the token.
-- KEYS     the locks' keys; duplicates are ignored
-- ARGV[1]  the token
-- reply    1 if every key held the token, otherwise 0
local all, seen = 1, {}
for _, key in ipairs(KEYS) do
  if not seen[key] then
    seen[key] = true
    if redis.pcall('get', key) == ARGV[1] then
      redis.call('del', key)
    else
      all = 0
    end
  end
end
return all
