-- Helpers for calls that change the counts by amounts other than the quantities in their cart.

-- Return whether every item in `goods` is in `call.lines`, which means that its key is declared in KEYS.
local function covers(call, goods)
  local declared = {}
  for _, line in ipairs(call.lines) do
    declared[line.article] = true
  end

  for article in pairs(goods) do
    if not declared[article] then
      return false
    end
  end
  return true
end

-- Return the change of each item's count, as JSON for the log.
local function changes_as_json(call)
  local entries = {}
  for i, line in ipairs(call.lines) do
    entries[i] = string.format('%s:%d', cjson.encode(line.article), line.change)
  end
  return '{' .. table.concat(entries, ',') .. '}'
end
