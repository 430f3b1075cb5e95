-- What every script of a stock is given. n is the number of articles.
-- KEYS[1]      the receipt of the producer ID: "number answer" of the last of its calls that has written one
-- KEYS[2]      the record of the id
-- KEYS[3]      the states of the articles that have holds
-- KEYS[4]      the holds
-- KEYS[4 + i]  the count of article i
-- KEYS[5 + n]  what customers have bought; missing in a fast-path sale without options
-- KEYS[6 + n]  the log, if the option `has_log` is set
-- KEYS[7 + n]  the first of `lock_count` locks
-- In a cluster, a further key never exists. So a server refuses the script while the slot moves. It would otherwise stop
-- it halfway, at a key that the script has emptied.
-- ARGV[1]        the number of the call, in 15 digits
-- ARGV[2]        the id, or empty
-- ARGV[3]        for how many ms a record is kept
-- ARGV[4]        the cart, as JSON
-- ARGV[5]        for how many ms a reservation lasts, or empty
-- ARGV[6]        the options, as JSON; empty in a fast-path call that has none
-- ARGV[5 + 2 i]  article i
-- ARGV[6 + 2 i]  its quantity
-- ARGV[7 + 2 n]  the customer, if a sale has one

-- The keys and arguments by their names. `lines` has an entry for each article.
local function read_call()
  local size = math.floor((#ARGV - 6) / 2)
  local options = ARGV[6] == '' and {} or cjson.decode(ARGV[6])
  local lines = {}
  for i = 1, size do
    lines[i] = {
      key = KEYS[4 + i],
      article = ARGV[5 + 2 * i],
      quantity = tonumber(ARGV[6 + 2 * i]),
      count = 0,
      change = 0,
      has_holds = false,
    }
  end

  return {
    record = KEYS[2],
    states = KEYS[3],
    holds = KEYS[4],
    bought = KEYS[5 + size],
    log = options.has_log and KEYS[6 + size],
    id = ARGV[2],
    keep = ARGV[3],
    cart = ARGV[4],
    ttl = tonumber(ARGV[5]),
    customer = ARGV[7 + 2 * size] or '',
    options = options,
    lines = lines,
  }
end

-- The time of the server, in ms since 1970. It stays the same during a call.
local function now_ms(call)
  if not call.now then
    local clock = redis.call('time')
    call.now = clock[1] * 1000 + math.floor(clock[2] / 1000)
  end
  return call.now
end
