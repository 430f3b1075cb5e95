-- An article with holds has a state, "since powers". The holds that ended by `since` are back in its count, and their
-- members are deleted a few at a time. None of its members has a power of `powers` or above.
-- The empty field has "since cursor": the latest `since` of the states that were deleted, and see abandoned.lua.

-- The two values of the empty field.
local function common_state(call)
  local since, cursor = string.match(redis.call('hget', call.states, '') or '0 ', '^(%d+) (.*)')
  return tonumber(since), cursor
end

-- The `since` and `powers` of an article. `state` is its field, if that has been read.
local function state_of(call, article, state)
  state = state or redis.call('hget', call.states, article)
  if not state then
    return common_state(call), 0
  end
  local since, powers = string.match(state, '(%d+) (%d+)')
  return tonumber(since), tonumber(powers)
end

-- The time for some goods. It does not go back with the clock, to before holds that have been put back.
local function time_for(call, goods)
  local time = now_ms(call)
  for article in pairs(goods) do
    time = math.max(time, (state_of(call, article)))
  end
  return time
end
